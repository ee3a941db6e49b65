//! `kctl plugin pull`: writes a release of the cluster as a rock, or as a tar if it is in Go.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use kctl_client::{CommandContext, CommandOutcome, file, plain_note, release};
use kctl_install::catalogue;
use kctl_install::signature::{read_signature, with_suffix};
use kctl_lint::SandboxEvaluator;
use kctl_package::go::Dump;
use kctl_package::{LoadOptions, Package, load};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::signature::check_subject;
use serde::Serialize;

use super::pack;
use crate::cli::{ClusterReleaseArgs, PackFormat, PullArgs};

#[derive(Serialize)]
struct PullOutput {
    plugin: String,
    version: String,
    digest: String,
    file: PathBuf,
    /// One file for each signature. `kctl plugin install` finds the first by itself.
    signatures: Vec<PathBuf>,
    /// Options that `kctl plugin install` needs to make the same release of the file.
    install_options: Vec<String>,
}

pub(crate) async fn run(ctx: &CommandContext, args: PullArgs) -> CommandOutcome {
    let ClusterReleaseArgs { release, group } = &args.installed;
    let release = catalogue::find(ctx, release, group.as_deref()).await?;
    let package = release::download(&ctx.client, &release.digest, &release.version).await?;
    let format_if_lua = PackFormat::Rock;
    let (bytes, name) = pack::to_file(&package, format_if_lua)?;
    let install_options = find_install_options(&package, &bytes)?;

    let path = file::write_output(args.file, name, &bytes)?;
    let signatures = write_signatures(&path, &release.signatures, &package)?;

    let output = PullOutput {
        plugin: release.plugin,
        version: release.version,
        digest: release.digest,
        file: path,
        signatures,
        install_options,
    };
    let file_name = output.file.display().to_string();
    ctx.printer
        .print_value(&output, &file_name, || describe(&output))
}

fn describe(output: &PullOutput) -> String {
    let mut text = format!(
        "✔ pulled     {} {}   {}\n",
        output.plugin, output.version, output.digest
    );
    for path in std::iter::once(&output.file).chain(&output.signatures) {
        text += &format!("  {}\n", path.display());
    }
    if !output.install_options.is_empty() {
        let options = output.install_options.join(" ");
        text += &format!("  for the same release, install it with {options}\n");
    }
    text
}

/// The options with which an install of the written file gives the same digest and version.
fn find_install_options(package: &Package, file_content: &[u8]) -> CommandOutcome<Vec<String>> {
    // Only a plugin in Go has a dump: its executable's description of itself, with its version.
    // Such a plugin needs an option only if the release was given another version.
    if let Some(dump) = Dump::of(package) {
        let default_versions = [dump.version(), &package.generated_version()];
        if default_versions.contains(&package.version.as_str()) {
            return Ok(Vec::new());
        }
        return Ok(vec![format!("--as-version {}", package.version)]);
    }
    find_options_for_rock(package, file_content)
}

/// Reads the rock back as an install would, and returns the options that this took.
fn find_options_for_rock(package: &Package, rock: &[u8]) -> CommandOutcome<Vec<String>> {
    let mut file = tempfile::Builder::new().suffix(".all.rock").tempfile()?;
    file.write_all(rock)?;

    // An install needs `--allow-shadow` for a release that replaces modules of Kong.
    let allow_shadow = release::has_shadows(package);
    let mut load_options = LoadOptions {
        allow_shadow,
        ..LoadOptions::default()
    };
    let repacked = match load(file.path(), &load_options, &SandboxEvaluator) {
        Ok(repacked) => repacked,
        // The cause may be a native library, so try again as with --allow-native.
        Err(_) => {
            load_options.allow_native = true;
            load(file.path(), &load_options, &SandboxEvaluator)?
        }
    };
    if repacked.digest() != package.digest() {
        let message = format!(
            "a rock of {} would have another digest than the release",
            package.plugin
        );
        return Err(Fault::new(Code::PACK_FAILED, message)
            .hint("to install the release in another group: kctl plugin promote")
            .into());
    }

    let mut options = Vec::new();
    if allow_shadow {
        options.push("--allow-shadow".to_owned());
    }
    if load_options.allow_native {
        options.push("--allow-native".to_owned());
    }
    if repacked.version != package.version {
        options.push(format!("--as-version {}", package.version));
    }
    Ok(options)
}

/// Writes `ROCK.minisig`, `ROCK.2.minisig` and so on.
fn write_signatures(
    rock: &Path,
    signatures: &[String],
    package: &Package,
) -> CommandOutcome<Vec<PathBuf>> {
    // There is no place for them beside `/dev/null` or a pipe.
    if !rock.is_file() {
        return Ok(Vec::new());
    }
    let first_path = with_suffix(rock, ".minisig");
    let matching_signatures = signatures
        .iter()
        .filter(|text| check_subject(text, &package.plugin, &package.digest()).is_ok());
    let mut files = Vec::new();
    for (text, number) in matching_signatures.zip(1..) {
        let path = if number == 1 {
            first_path.clone()
        } else {
            with_suffix(rock, &format!(".{number}.minisig"))
        };
        let option_named_in_errors = "--file";
        file::replace(&path, text.as_bytes(), option_named_in_errors)?;
        files.push(path);
    }

    if files.is_empty() {
        warn_of_stale_signature(&first_path, package);
    }
    Ok(files)
}

/// Warns if `path` still has the signature of another release, which an install would pick up.
fn warn_of_stale_signature(path: &Path, package: &Package) {
    if path.exists() && read_signature(path, package).is_err() {
        plain_note!(
            "▲ {} is no signature of this release; delete it before you install the rock",
            path.display()
        );
    }
}
