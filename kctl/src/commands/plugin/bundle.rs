//! `kctl plugin bundle`.

use std::path::{Path, PathBuf};

use kctl_package::LoadOptions;
use kctl_rocks::{LockedRock, bundle};
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_source::{Fetched, Reference, Request, Source};
use serde::Serialize;

use super::source::{self, Destination, NewLock, Terminal};
use crate::cli::BundleArgs;
use crate::fail::Outcome;
use crate::file;
use crate::output::Printer;

#[derive(Serialize)]
struct BundleOutput {
    file: PathBuf,
    size: usize,
    sha256: Digest,
    rocks: Vec<LockedRock>,
}

pub async fn run(printer: &Printer, args: BundleArgs) -> Outcome {
    let references = Reference::parse_all(args.names.iter().map(Path::new), name)?;
    let mut fetched =
        Fetched::new(Request::new(args.rocks.options(), references), &Terminal).await?;

    let mut plugins = fetched.each_plugin()?;
    let destination = Destination {
        cluster: None,
        kong: args.kong,
        may_ask: false,
    };
    let new_lock = source::add_dependencies(&mut fetched, &mut plugins, &destination).await?;
    plugins.iter().try_for_each(check)?;

    // A rockspec and its sources have become one source rock.
    let mut lock = fetched.lock();
    let mut files = bundle::Files::new();
    for locked in &mut lock.rocks {
        let Some(rock) = fetched
            .rocks
            .iter()
            .find(|rock| rock.entry.name == locked.name)
        else {
            continue;
        };
        let bytes = std::fs::read(&rock.path)?;
        locked.file = rock
            .path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        locked.sha256 = Digest::of(&bytes);
        files.insert(locked.file.clone(), bytes);
    }

    let first = &fetched.rocks[0].entry;
    let file = args
        .file
        .unwrap_or_else(|| format!("{}-{}.bundle.tar", first.name, first.version).into());
    let bytes = bundle::write(
        &lock,
        files,
        file.extension().is_some_and(|e| e == "gz" || e == "tgz"),
    )?;
    file::write(&file, &bytes, "--file")?;
    new_lock.as_ref().map_or(Ok(()), NewLock::save)?;

    let written = BundleOutput {
        file,
        size: bytes.len(),
        sha256: Digest::of(&bytes),
        rocks: lock.rocks,
    };
    let file = written.file.display().to_string();
    printer.one(&written, &file, || {
        format!(
            "✔ bundled    {file}   for Kong {}, {:.1} KiB   {}\n  install it: kctl plugin install {file} --all-nodes\n",
            args.kong.unwrap_or_default(),
            written.size as f64 / 1024.0,
            written.sha256
        )
    })
}

fn name(word: &Path) -> Result<Reference, Fault> {
    let rock = Reference::rock(&word.to_string_lossy())?.filter(|_| !word.is_file());
    rock.map(Reference::Rock).ok_or_else(|| {
        Fault::new(Code::NAME_INVALID, format!("{} is not the name of a rock", word.display()))
            .hint("for local sources, `kctl plugin pack PATH --rocks-server URL` writes one file with all dependencies")
    })
}

/// Finds now what would fail on the machine without a network. Options of the install decide the rest.
fn check(plugin: &Source) -> Result<(), Fault> {
    match plugin.pack(&LoadOptions {
        allow_native: true,
        allow_shadow: true,
        ..plugin.load_options()?
    }) {
        Err(e) if e.code != Code::MULTIPLE_PLUGINS => Err(e),
        _ => Ok(()),
    }
}
