//! `kctl plugin bundle`: downloads rocks and their dependencies into one tar file, from which a
//! machine without a network can install them.

use std::path::{Path, PathBuf};

use kctl_client::output::Printer;
use kctl_client::{CommandOutcome, file};
use kctl_install::source::{self, InstallDestination, Terminal};
use kctl_package::LoadOptions;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_rocks::{LockedRock, bundle};
use kctl_source::{FetchRequest, FetchedSources, PluginSource, SourceReference};
use serde::Serialize;

use crate::cli::BundleArgs;

#[derive(Serialize)]
struct BundleOutput {
    file: PathBuf,
    size: usize,
    sha256: Digest,
    rocks: Vec<LockedRock>,
}

pub(crate) async fn run(printer: &Printer, args: BundleArgs) -> CommandOutcome {
    let references = SourceReference::parse_all(args.names.iter().map(Path::new), parse_rock_name)?;
    let mut options = args.rocks.options();
    options.load.allow_native = args.allow_native;
    let mut fetched =
        FetchedSources::new(FetchRequest::new(options, references), &Terminal).await?;

    let mut plugins = fetched.each_plugin()?;
    let destination = InstallDestination {
        cluster: None,
        kong: args.kong,
        may_ask: false,
    };
    // With `--lock`, this is the new content of that file.
    let lock_file = source::add_dependencies(&mut fetched, &mut plugins, &destination).await?;
    plugins.iter().try_for_each(ensure_packable)?;

    // The bundle always lists its rocks, in the format of a lock.
    let mut manifest = fetched.lock();
    let rock_files = read_rock_files(&fetched, &mut manifest.rocks)?;

    // The command names at least one rock.
    let first_rock = &fetched.rocks[0].entry;
    let default_name = format!("{}-{}.bundle.tar", first_rock.name, first_rock.version);
    let is_gzip = args.file.as_deref().is_some_and(has_gzip_extension);
    let bytes = bundle::write(&manifest, rock_files, is_gzip)?;
    let bundle_path = file::write_output(args.file, default_name.into(), &bytes)?;
    if let Some(lock_file) = &lock_file {
        lock_file.save()?;
    }

    let output = BundleOutput {
        file: bundle_path,
        size: bytes.len(),
        sha256: Digest::of(&bytes),
        rocks: manifest.rocks,
    };
    let file = output.file.display().to_string();
    printer.print_value(&output, &file, || {
        format!(
            "✔ bundled    {file}   for Kong {}, {:.1} KiB   {}\n  \
             install it: kctl plugin install {file} --all-nodes\n",
            args.kong.unwrap_or_default(),
            output.size as f64 / 1024.0,
            output.sha256
        )
    })
}

fn has_gzip_extension(path: &Path) -> bool {
    path.extension()
        .is_some_and(|extension| extension == "gz" || extension == "tgz")
}

/// Reads the downloaded rocks, and updates their file names and digests in `entries`. These change
/// where a rockspec and its sources have become one source rock.
fn read_rock_files(
    fetched: &FetchedSources,
    entries: &mut [LockedRock],
) -> CommandOutcome<bundle::BundleFiles> {
    let mut files = bundle::BundleFiles::new();
    for entry in entries {
        let Some(rock) = fetched
            .rocks
            .iter()
            .find(|rock| rock.entry.name == entry.name)
        else {
            continue;
        };
        let bytes = std::fs::read(&rock.path)?;
        let file_name = rock.path.file_name().unwrap_or_default();
        entry.file = file_name.to_string_lossy().into_owned();
        entry.sha256 = Digest::of(&bytes);
        files.insert(entry.file.clone(), bytes);
    }
    Ok(files)
}

fn parse_rock_name(argument: &Path) -> Result<SourceReference, Fault> {
    if let Some(rock) = SourceReference::rock(&argument.to_string_lossy())?
        && !argument.is_file()
    {
        return Ok(SourceReference::Rock(rock));
    }
    let message = format!("{} is not the name of a rock", argument.display());
    let hint = "for local sources, `kctl plugin pack PATH --rocks-server URL` writes one file \
        with all dependencies";
    Err(Fault::new(Code::NAME_INVALID, message).hint(hint))
}

/// Packs the plugin once, so that errors show here and not on the machine without a network.
/// Ignores the errors that an option of the later install can avoid.
fn ensure_packable(plugin: &PluginSource) -> Result<(), Fault> {
    match plugin.pack(&LoadOptions {
        allow_native: true,
        allow_shadow: true,
        ..plugin.load_options()?
    }) {
        // The install can choose among the rock's plugins.
        Err(e) if e.code == Code::MULTIPLE_PLUGINS => Ok(()),
        result => result.map(drop),
    }
}
