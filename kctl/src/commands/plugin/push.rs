//! `kctl plugin push`: adds rocks to the directory of a static rocks server, and lists them in its
//! manifests, the index files that LuaRocks reads.

use std::fs::{self, File};
use std::path::Path;

use kctl_client::output::Printer;
use kctl_client::{CommandOutcome, file};
use kctl_lint::SandboxEvaluator;
use kctl_package::is_rockspec;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_rocks::{MANIFESTS, RockFile, ServerManifest};
use kctl_source::{RocksServer, describe};
use serde::Serialize;

use crate::cli::PushArgs;

/// The manifests that every server gets. The others are updated only where they exist.
const REQUIRED_MANIFESTS: [&str; 2] = ["manifest-5.1", "manifest"];

#[derive(Serialize)]
struct PushedRock {
    rock: String,
    version: String,
    file: String,
    sha256: Digest,
    server: String,
}

pub fn run(printer: &Printer, args: &PushArgs) -> CommandOutcome {
    let directory = parse_directory(&args.to)?;
    let rocks: Vec<(RockFile, Vec<u8>)> = args
        .files
        .iter()
        .map(|path| read_rock(path))
        .collect::<Result<_, _>>()?;

    let write_error = |e: std::io::Error| {
        Fault::at_path(Code::NOT_WRITTEN, directory, e).hint("choose another place with --to")
    };
    fs::create_dir_all(directory).map_err(write_error)?;
    // Two pushes at once would lose the entry of one.
    let guard = File::open(directory).map_err(write_error)?;
    guard.lock().map_err(write_error)?;

    ensure_no_version_changes(directory, &rocks)?;
    let mut manifests = load_manifests(directory)?;

    // Files come first, so that a manifest never lists a missing one.
    let option_named_in_errors = "--to";
    for (rock, bytes) in &rocks {
        let path = directory.join(rock.to_string());
        file::replace(&path, bytes, option_named_in_errors)?;
    }
    for (name, manifest) in &mut manifests {
        rocks.iter().for_each(|(rock, _)| manifest.add(rock));
        let bytes = manifest.write(name)?;
        file::replace(&directory.join(&name), &bytes, option_named_in_errors)?;
    }
    print(printer, &rocks, &RocksServer::directory(directory).label)
}

/// Fails if the directory or the command has a file of the same name with other content.
fn ensure_no_version_changes(directory: &Path, rocks: &[(RockFile, Vec<u8>)]) -> Result<(), Fault> {
    for (file, bytes) in rocks {
        let differs_from_published =
            fs::read(directory.join(file.to_string())).is_ok_and(|published| published != *bytes);
        let differs_from_argument = rocks
            .iter()
            .any(|(other, other_bytes)| other == file && other_bytes != bytes);
        if differs_from_published || differs_from_argument {
            let message = format!(
                "{file} exists already in {} with other content",
                directory.display()
            );
            let hint = "a published version never changes, because locks name its digest: \
                raise the version";
            return Err(Fault::new(Code::VERSION_CONFLICT, message).hint(hint));
        }
    }
    Ok(())
}

fn parse_directory(to: &Path) -> Result<&Path, Fault> {
    let text = to.to_str().unwrap_or_default();
    match text.strip_prefix("file://") {
        Some(path) => Ok(Path::new(path)),
        None if text.contains("://") => Err(Fault::new(
            Code::ADDRESS_INVALID,
            "--to takes a directory, not a URL",
        )
        .hint("push into the directory that the web server publishes")),
        None => Ok(to),
    }
}

/// Reads a rock, and takes its name on the server from its rockspec.
fn read_rock(path: &Path) -> Result<(RockFile, Vec<u8>), Fault> {
    let not_a_rock = || {
        Fault::new(
            Code::NOT_AN_ARCHIVE,
            format!("{} is neither a .rock nor a .rockspec", path.display()),
        )
        .hint("`kctl plugin pack PATH` writes a rock of a plugin in Lua")
    };
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    if path.is_dir() || !(name.ends_with(".rock") || is_rockspec(path)) {
        return Err(not_a_rock());
    }

    let info = describe(path, &SandboxEvaluator)?;
    let extension = if is_rockspec(path) {
        "rockspec".to_owned()
    } else if let Some(file) = RockFile::parse(&name) {
        format!("{}.rock", file.arch)
    } else if kctl_package::is_built_rock(path)? {
        // The file's name has no architecture, so its content decides.
        "all.rock".to_owned()
    } else {
        "src.rock".to_owned()
    };
    let file = RockFile::parse(&format!("{}-{}.{extension}", info.name, info.version))
        .ok_or_else(not_a_rock)?;
    let bytes = kctl_net::file::read(path, kctl_package::limits::MAX_ARTIFACT)
        .map_err(|e| Fault::at_path(Code::SOURCE_UNREADABLE, path, e))?;
    Ok((file, bytes))
}

/// The manifests to update, with their present entries. A new one lists the rocks that are in the
/// directory.
fn load_manifests(directory: &Path) -> CommandOutcome<Vec<(&'static str, ServerManifest)>> {
    let mut new_manifest = ServerManifest::default();
    let names = fs::read_dir(directory)?
        .flatten()
        .map(|entry| entry.file_name());
    names
        .filter_map(|name| RockFile::parse(name.to_str()?))
        .for_each(|file| new_manifest.add(&file));

    let mut manifests = Vec::new();
    for name in MANIFESTS {
        let path = directory.join(name);
        if path.exists() {
            manifests.push((name, read_manifest(&path)?));
        } else if REQUIRED_MANIFESTS.contains(&name) {
            manifests.push((name, new_manifest.clone()));
        }
    }
    Ok(manifests)
}

fn read_manifest(path: &Path) -> CommandOutcome<ServerManifest> {
    let bytes = kctl_net::file::read(path, kctl_rocks::MAX_MANIFEST)?;
    ServerManifest::parse(&bytes).map_err(|why| {
        let path = path.display();
        let message = format!("{path} is no manifest: {why}; nothing was changed");
        let hint = "delete it, and kctl lists the directory's rocks again";
        Fault::new(Code::NOT_WRITTEN, message).hint(hint).into()
    })
}

fn print(printer: &Printer, rocks: &[(RockFile, Vec<u8>)], server: &str) -> CommandOutcome {
    let pushed = rocks.iter().map(|(file, bytes)| PushedRock {
        rock: file.name.clone(),
        version: file.version.to_string(),
        file: file.to_string(),
        sha256: Digest::of(bytes),
        server: server.to_owned(),
    });
    let pushed: Vec<PushedRock> = pushed.collect();
    if !printer.is_table() {
        // These formats have no table, so the closure for its rows returns nothing.
        return printer.print_list(
            &pushed,
            |rock| format!("{}@{}", rock.rock, rock.version),
            |_| Vec::new(),
        );
    }
    let line =
        |rock: &PushedRock| format!("✔ pushed     {} to {server}   {}\n", rock.file, rock.sha256);
    printer.print_text(&pushed.iter().map(line).collect::<String>())
}
