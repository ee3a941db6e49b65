//! `--allow-build`: builds a rockspec that needs commands (make, cmake, command, …) with this
//! machine's LuaRocks, and packs the result like any other rock.
//!
//! The build runs here and not on the nodes. Every node proves the digest of a release's files, so
//! the files must exist before the release. Separate builds could give each node different files.
//!
//! LuaRocks works on a copy of the sources, which keeps the originals clean. It gets its own
//! configuration, home and tree, without hooks, servers and dependencies. The build commands are
//! foreign code and run as the user who runs kctl: that is what the flag allows.

use std::fs::{self, File};
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use kctl_package::{
    Evaluator, FoundPlugins, LoadOptions, LoadedPackage, is_rockspec, packing_error, read,
    sources_of,
};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::runtime::{BlockingPoller, TimedOut};
use kctl_rocks::RockVersion;
use rustix::process::{Pid, Signal, kill_process_group};

/// A plugin with a C library of its own and its tests takes a minute.
const BUILD_TIMEOUT: Duration = Duration::from_mins(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Limits for the copied sources: many times the size of a plugin's repository.
const MAX_FILES: usize = 20_000;
const MAX_BYTES: u64 = 256 << 20;
/// How many characters of LuaRocks's output an error quotes.
const MAX_QUOTED_CHARS: usize = 2_000;
const LUAROCKS_CONFIG: &str =
    "hooks_enabled = false\nlocal_by_default = false\nrocks_servers = {}\n";
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Builds the plugin at `source_path` and loads the result.
///
/// # Errors
/// `BUILD_NEEDS_SOURCES`, `LUAROCKS_NOT_FOUND`, `BUILD_FAILED` with LuaRocks's output,
/// `BUILD_HANGS`, `NATIVE_NOT_ALLOWED`, `ARCHIVE_TOO_LARGE`, and those of loading.
pub fn build_and_pack(
    source_path: &Path,
    options: &LoadOptions,
    lua: &dyn Evaluator,
) -> Result<LoadedPackage, Fault> {
    let (sources, rock_version) = build_and_read(source_path, options, lua)?;
    let mut loaded = sources.pack(options)?;
    // `0.0.0-…` is the version that kctl generates for a plugin without one. The rock's is better.
    if loaded.package.version.starts_with("0.0.0-")
        && options.version.is_none()
        && let Some(version) = RockVersion::parse(&rock_version)
    {
        version.release().clone_into(&mut loaded.package.version);
    }
    Ok(loaded)
}

/// Returns the built files, and the rock's version with its revision.
pub fn build_and_read(
    source_path: &Path,
    options: &LoadOptions,
    lua: &dyn Evaluator,
) -> Result<(FoundPlugins, String), Fault> {
    let (sources, rockspec) = locate_sources(source_path, lua)?;
    let luarocks = find_luarocks()?;

    let scratch = tempfile::Builder::new()
        .prefix("kctl-build-")
        .tempdir()
        .map_err(build_error)?;
    // LuaRocks builds in `sources` and installs into `tree`, from which kctl then makes `rock`.
    let in_scratch = |name: &str| scratch.path().join(name);
    copy(&sources, &in_scratch("sources"), &mut CopiedSize::default())?;
    let rockspec = place_rockspec(&rockspec, &sources, scratch.path())?;

    fs::write(in_scratch("config.lua"), LUAROCKS_CONFIG).map_err(build_error)?;
    run_luarocks(&luarocks, scratch.path(), &rockspec)?;

    let version =
        convert_tree_to_rock(&in_scratch("tree"), &in_scratch("rock")).map_err(build_error)?;
    ensure_no_native_library(&in_scratch("tree/lib/lua/5.1"))?;

    // The build is done, so only the built files count now, and no rockspec.
    let read_options = LoadOptions {
        ignore_rockspec: true,
        ..options.clone()
    };
    Ok((read(&in_scratch("rock"), &read_options, lua)?, version))
}

/// Returns the rockspec's path relative to the copy of the sources, where LuaRocks runs. A rockspec
/// from outside the sources is first copied beside them.
fn place_rockspec(rockspec: &Path, sources: &Path, scratch: &Path) -> Result<PathBuf, Fault> {
    if let Ok(inside) = rockspec.strip_prefix(sources) {
        return Ok(inside.to_path_buf());
    }
    let name = rockspec.file_name().unwrap_or_default();
    fs::copy(rockspec, scratch.join(name)).map_err(build_error)?;
    Ok(Path::new("..").join(name))
}

/// Fails if LuaRocks has put anything into its directory for C modules.
fn ensure_no_native_library(directory: &Path) -> Result<(), Fault> {
    let Ok(entries) = fs::read_dir(directory) else {
        return Ok(());
    };
    let Some(library) = entries.flatten().next() else {
        return Ok(());
    };
    let message = format!(
        "the build produced {:?}, a native library",
        library.file_name()
    );
    Err(Fault::new(Code::NATIVE_NOT_ALLOWED, message)
        .hint("run `luarocks make --pack-binary-rock`, and name that file with --allow-native"))
}

/// The directory to build in, and its rockspec.
fn locate_sources(source_path: &Path, lua: &dyn Evaluator) -> Result<(PathBuf, PathBuf), Fault> {
    let sources_error = |why: String| {
        Fault::new(Code::BUILD_NEEDS_SOURCES, why)
            .hint("pass an unpacked directory with exactly one rockspec, or the rockspec itself")
    };
    let real_path = fs::canonicalize(source_path).map_err(build_error)?;
    if real_path.is_file() {
        if !is_rockspec(&real_path) {
            return Err(sources_error(format!(
                "{} is neither a directory nor a rockspec",
                source_path.display()
            )));
        }
        return Ok((sources_of(&real_path, lua)?, real_path));
    }
    let entries = fs::read_dir(&real_path).map_err(build_error)?;
    let mut specs: Vec<PathBuf> = entries
        .flatten()
        .map(|e| e.path())
        .filter(|p| is_rockspec(p))
        .collect();
    match specs.len() {
        0 => Err(sources_error(format!(
            "no rockspec directly in {}",
            source_path.display()
        ))),
        1 => Ok((real_path, specs.remove(0))),
        _ => Err(sources_error(format!(
            "several rockspecs in {}",
            source_path.display()
        ))),
    }
}

fn find_luarocks() -> Result<PathBuf, Fault> {
    let path = std::env::var_os("PATH").unwrap_or_else(|| DEFAULT_PATH.into());
    let found = std::env::split_paths(&path)
        .map(|dir| dir.join("luarocks"))
        .find(|bin| bin.is_file());
    found.ok_or_else(|| {
        Fault::new(
            Code::LUAROCKS_NOT_FOUND,
            "--allow-build needs LuaRocks, which is not installed on this machine",
        )
        .hint(
            "install LuaRocks here; or build the plugin elsewhere, \
             run `luarocks pack` and pass that rock",
        )
    })
}

#[derive(Default)]
struct CopiedSize {
    files: usize,
    bytes: u64,
}

/// Copies everything except `.git`; symbolic links stay links.
fn copy(from: &Path, to: &Path, total: &mut CopiedSize) -> Result<(), Fault> {
    fs::create_dir(to).map_err(build_error)?;
    for entry in fs::read_dir(from).map_err(build_error)? {
        let entry = entry.map_err(build_error)?;
        let path = entry.path();
        let destination = to.join(entry.file_name());
        let metadata = entry.metadata().map_err(build_error)?;
        total.files += 1;
        total.bytes += metadata.len();
        if total.files > MAX_FILES || total.bytes > MAX_BYTES {
            let message =
                format!("the sources have more than {MAX_FILES} files or {MAX_BYTES} bytes");
            return Err(packing_error(Code::ARCHIVE_TOO_LARGE, message));
        }
        if metadata.is_symlink() {
            let linked = fs::read_link(&path)
                .and_then(|target| std::os::unix::fs::symlink(target, &destination));
            linked.map_err(build_error)?;
        } else if metadata.is_dir() && entry.file_name() != ".git" {
            copy(&path, &destination, total)?;
        } else if metadata.is_file() {
            fs::copy(&path, &destination).map_err(build_error)?;
        }
    }
    Ok(())
}

/// Runs `luarocks make` in its own process group, so that a timeout ends everything it started.
fn run_luarocks(luarocks: &Path, scratch: &Path, rockspec: &Path) -> Result<(), Fault> {
    let log = scratch.join("log");
    let log_file = File::create(&log).map_err(build_error)?;
    let mut command = Command::new(luarocks);
    command
        .args(["--lua-version=5.1", "--tree"])
        .arg(scratch.join("tree"))
        .args(["make", "--deps-mode=none"])
        .arg(rockspec)
        .env_clear()
        .env(
            "PATH",
            std::env::var_os("PATH").unwrap_or_else(|| DEFAULT_PATH.into()),
        )
        .env("HOME", scratch)
        .env("LUAROCKS_CONFIG", scratch.join("config.lua"))
        .current_dir(scratch.join("sources"))
        .stdin(Stdio::null())
        .stdout(log_file.try_clone().map_err(build_error)?)
        .stderr(log_file)
        .process_group(0);

    let mut child = command.spawn().map_err(build_error)?;
    let Some(status) = wait(&mut child).map_err(build_error)? else {
        let message = format!("the build did not end within {BUILD_TIMEOUT:?} and was stopped");
        return Err(Fault::new(Code::BUILD_HANGS, message)
            .hint("build the plugin elsewhere, run `luarocks pack` and pass that rock"));
    };
    if status.success() {
        return Ok(());
    }

    let output = read_end_of_log(&log);
    Err(Fault::new(
        Code::BUILD_FAILED,
        format!("`luarocks make {}` failed: {output}", rockspec.display()),
    )
    .hint("run that command in the plugin's directory and fix what it reports"))
}

/// The end of LuaRocks's output, where it says why a build failed.
fn read_end_of_log(log: &Path) -> String {
    let bytes = fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let text = text.trim();
    let excess = text.chars().count().saturating_sub(MAX_QUOTED_CHARS);
    text.chars().skip(excess).collect()
}

/// Waits for the build to end. `None`: it timed out and was killed with everything it started.
fn wait(child: &mut Child) -> io::Result<Option<ExitStatus>> {
    let poller = BlockingPoller::every(POLL_INTERVAL).for_at_most(BUILD_TIMEOUT);
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        if let Err(TimedOut) = poller.pause() {
            // This fails if the group is already empty, which is fine.
            let _ = kill_process_group(Pid::from_child(child), Signal::KILL);
            child.wait()?;
            return Ok(None);
        }
    }
}

/// Turns a LuaRocks tree that has one rock into the layout of a rock. Returns the version with its
/// revision.
///
/// ```text
/// tree/lib/luarocks/rocks-5.1/NAME/VERSION/rock_manifest  →  rock/rock_manifest
/// tree/share/lua/5.1/                                     →  rock/lua/
/// ```
fn convert_tree_to_rock(tree: &Path, rock: &Path) -> io::Result<String> {
    let find_subdirectory = |dir: PathBuf| {
        let found = fs::read_dir(dir)?
            .flatten()
            .find(|e| e.path().is_dir())
            .map(|e| e.path());
        found.ok_or_else(|| io::Error::other("LuaRocks reported success but installed nothing"))
    };
    let name_dir = find_subdirectory(tree.join("lib/luarocks/rocks-5.1"))?;
    let version_dir = find_subdirectory(name_dir)?;
    fs::create_dir(rock)?;
    fs::copy(
        version_dir.join("rock_manifest"),
        rock.join("rock_manifest"),
    )?;
    let lua = tree.join("share/lua/5.1");
    if lua.is_dir() {
        fs::rename(lua, rock.join("lua"))?;
    }
    Ok(version_dir
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned())
}

fn build_error(error: io::Error) -> Fault {
    packing_error(
        Code::BUILD_FAILED,
        format!("cannot build the plugin here: {error}"),
    )
}
