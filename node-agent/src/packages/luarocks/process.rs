//! Runs one LuaRocks command, with a private configuration, its own home and a time limit.
//!
//! A tree is a directory into which LuaRocks installs. A [`WorkDir`] is a temporary directory, with
//! the `rights` of the user that LuaRocks runs as.

use std::path::Path;
use std::time::Duration;

use kctl_host::disk::{io_failure, write_new};
use kctl_host::guarded;
use kctl_host::process_group::ProcessGroup;
use kctl_kong::installation::locate;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use tokio::process::Command;

use crate::packages::work_dir::WorkDir;

/// Time limit of one command. A rock of two thousand files takes a few seconds.
const COMMAND_TIMEOUT: Duration = Duration::from_mins(2);
/// Most characters of its output that an error quotes.
const MAX_QUOTED_CHARS: usize = 2_000;
const CONFIG: &str = "hooks_enabled = false\nlocal_by_default = false\nrocks_servers = {}\n";
/// Sets the umask, which LuaRocks applies to its files, so that Kong's workers can read them.
const UMASK_WRAPPER: &str = "umask 022 && exec \"$0\" \"$@\"";

/// Runs `bin` on `tree` in the working directory `dir`, and returns its standard output.
pub(super) async fn run_bin(
    bin: &Path,
    work_dir: &WorkDir,
    dir: &Path,
    tree: &Path,
    args: &[&str],
) -> Result<String, Failure> {
    let mut command = prepare_command(bin, work_dir, dir, tree, args)?;

    let spawn_failure = |e: std::io::Error| {
        Failure::new(
            Code::LUAROCKS_FAILED,
            format!("cannot run {} ({e})", bin.display()),
        )
    };
    let (child, group) = ProcessGroup::spawn(&mut command).map_err(spawn_failure)?;
    let subcommand = args.first().unwrap_or(&"");
    let Ok(outcome) = tokio::time::timeout(COMMAND_TIMEOUT, child.wait_with_output()).await else {
        let message = format!(
            "`luarocks {subcommand}` did not finish within {COMMAND_TIMEOUT:?} and was killed"
        );
        return Err(Failure::new(Code::LUAROCKS_HANGS, message));
    };
    let output = outcome.map_err(spawn_failure)?;
    // Dropping the group kills it, which is wanted only on the early returns above.
    group.detach();

    if output.status.success() {
        return Ok(String::from_utf8_lossy_owned(output.stdout));
    }
    let text = quote_error(&output);
    Err(Failure::new(
        Code::LUAROCKS_FAILED,
        format!("`luarocks {subcommand}` failed: {text}"),
    ))
}

/// Writes the private configuration, and builds the command that uses it.
fn prepare_command(
    bin: &Path,
    work_dir: &WorkDir,
    dir: &Path,
    tree: &Path,
    args: &[&str],
) -> Result<Command, Failure> {
    let config = work_dir.path().join("config.lua");
    if !config.exists() {
        work_dir
            .rights
            .act(|| write_new(&config, CONFIG.as_bytes()))
            .map_err(|e| io_failure("cannot write", &config, &e))?;
    }

    // LuaRocks demands write access to the top of the tree. If it runs as another user, it gets
    // a temporary tree with links into the real one.
    let tree = work_dir
        .tree_for_luarocks(tree)
        .map_err(|e| io_failure("cannot work in", work_dir.path(), &e))?;
    let mut command = work_dir.rights.command(Path::new("/bin/sh"), dir);
    if may_load_foreign_code_as_root(bin, work_dir) {
        command
            .env(
                "LUA_PATH",
                "/usr/share/lua/5.1/?.lua;/usr/share/lua/5.1/?/init.lua",
            )
            .env("LUA_CPATH", "/usr/lib/lua/5.1/?.so");
    }
    command
        .args(["-c", UMASK_WRAPPER])
        .arg(bin)
        .args(["--lua-version=5.1", "--tree"])
        .arg(tree)
        .args(args)
        .env("PATH", locate::search_path())
        .env("HOME", work_dir.path())
        .env("LUAROCKS_CONFIG", &config);
    Ok(command)
}

/// Whether LuaRocks must be limited to the modules in /usr/share and /usr/lib. The system's
/// LuaRocks also loads modules from /usr/local/share/lua, which Kong's package gives to Kong's
/// user. That user could then run code as root.
fn may_load_foreign_code_as_root(bin: &Path, work_dir: &WorkDir) -> bool {
    // LuaRocks runs as another user than root.
    if work_dir.rights.drops_root() {
        return false;
    }
    // If the agent itself is not root, `find_other_owner` finds nobody, so the result is false.
    let is_controlled_by_root = |path: &Path| guarded::find_other_owner(path).is_none();
    let is_system_luarocks = is_controlled_by_root(bin);
    is_system_luarocks && !is_controlled_by_root(Path::new("/usr/local/share/lua"))
}

/// The beginning of the command's standard error or, if that is empty, of its standard output.
fn quote_error(output: &std::process::Output) -> String {
    for stream in [&output.stderr, &output.stdout] {
        let text = String::from_utf8_lossy(stream);
        if !text.trim().is_empty() {
            return text.trim().chars().take(MAX_QUOTED_CHARS).collect();
        }
    }
    "no output".into()
}
