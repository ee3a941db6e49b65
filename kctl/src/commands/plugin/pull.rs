//! `kctl plugin pull`: writes a release of the cluster as a rock, or as a tar if it is in Go.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use kctl_package::go::Dump;
use kctl_package::{KnownKong, LoadOptions, Package, load, module_name};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::signature::check_subject;
use serde::Serialize;

use super::{catalogue, pack, release, sign};
use crate::cli::{PackFormat, PullArgs};
use crate::command_context::CommandContext;
use crate::fail::Outcome;
use crate::file;
use crate::lint::SandboxEvaluator;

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

pub async fn run(ctx: &CommandContext, args: PullArgs) -> Outcome {
    let found = catalogue::find(ctx, &args.installed).await?;
    let package = release::download(&ctx.client, &found.digest, &found.version).await?;
    let (bytes, name) = pack::to_file(&package, PackFormat::Rock)?;
    let install_options = install_options(&package, &bytes)?;

    let file = args.file.unwrap_or(name);
    file::write(&file, &bytes, "--file")?;
    let signatures = write_signatures(&file, &found.signatures, &package)?;

    let plugin = found.plugin;
    let version = found.version;
    let digest = found.digest;
    let pulled = PullOutput {
        plugin,
        version,
        digest,
        file,
        signatures,
        install_options,
    };
    ctx.printer
        .one(&pulled, &pulled.file.display().to_string(), || {
            let PullOutput {
                plugin,
                version,
                digest,
                file,
                signatures,
                install_options,
            } = &pulled;
            let mut text = format!("✔ pulled     {plugin} {version}   {digest}\n");
            text.extend(
                std::iter::once(file)
                    .chain(signatures)
                    .map(|path| format!("  {}\n", path.display())),
            );
            if !install_options.is_empty() {
                text += &format!(
                    "  for the same release, install it with {}\n",
                    install_options.join(" ")
                );
            }
            text
        })
}

/// Reads the rock back as an install would, and returns the options with which it is the same release.
fn install_options(package: &Package, rock: &[u8]) -> Outcome<Vec<String>> {
    if let Some(dump) = Dump::of(package) {
        let is_own =
            [dump.version(), &package.generated_version()].contains(&package.version.as_str());
        return Ok(Vec::from_iter(
            (!is_own).then(|| format!("--as-version {}", package.version)),
        ));
    }

    let mut file = tempfile::Builder::new().suffix(".all.rock").tempfile()?;
    file.write_all(rock)?;
    let allow_shadow = package
        .extras
        .iter()
        .any(|extra| KnownKong::any_has(&module_name(&extra.entry.path)));
    let read = |allow_native| {
        let options = LoadOptions {
            allow_native,
            allow_shadow,
            ..LoadOptions::default()
        };
        load(file.path(), &options, &SandboxEvaluator).map(|read| (read, allow_native))
    };

    let (read, allow_native) = read(false).or_else(|_| read(true))?;
    if read.digest() != package.digest() {
        let message = format!(
            "a rock of {} would have another digest than the release",
            package.plugin
        );
        return Err(Fault::new(Code::PACK_FAILED, message)
            .hint("to install the release in another group: kctl plugin promote")
            .into());
    }

    let options = [
        allow_shadow.then(|| "--allow-shadow".to_owned()),
        allow_native.then(|| "--allow-native".to_owned()),
        (read.version != package.version).then(|| format!("--as-version {}", package.version)),
    ];
    Ok(options.into_iter().flatten().collect())
}

/// Writes `ROCK.minisig`, `ROCK.2.minisig` and so on.
fn write_signatures(
    rock: &Path,
    signatures: &[String],
    package: &Package,
) -> Outcome<Vec<PathBuf>> {
    let usual = sign::with_suffix(rock, ".minisig");
    let fitting = signatures
        .iter()
        .filter(|text| check_subject(text, &package.plugin, &package.digest()).is_ok());
    let mut files = Vec::new();
    for (text, number) in fitting.zip(1..) {
        let file = if number == 1 {
            usual.clone()
        } else {
            sign::with_suffix(rock, &format!(".{number}.minisig"))
        };
        file::write(&file, text.as_bytes(), "--file")?;
        files.push(file);
    }

    if files.is_empty() && usual.exists() && sign::read(&usual, package).is_err() {
        eprintln!(
            "▲ {} is no signature of this release; delete it before you install the rock",
            usual.display()
        );
    }
    Ok(files)
}
