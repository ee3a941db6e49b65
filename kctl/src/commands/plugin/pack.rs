//! `kctl plugin pack`: packs a plugin into one file for LuaRocks, tar or kctl.

use std::path::PathBuf;

use kctl_client::output::{Printer, prefix_lines};
use kctl_client::{CommandOutcome, file};
use kctl_install::source;
use kctl_package::{Package, go, rock};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::plural;
use kctl_protocol::spec::Runtime;
use kctl_source::PluginSource;
use serde::Serialize;

use crate::cli::{PackArgs, PackFormat};

#[derive(Serialize)]
struct PackOutput {
    plugin: String,
    version: String,
    /// Digest of the release. It is the same for every format of the file.
    digest: String,
    file: PathBuf,
    /// Bytes of the file.
    size: u64,
    files: Vec<String>,
    /// Modules of the release outside the plugin's own directory, relative to a Lua root.
    modules: Vec<String>,
    /// Files of the source that are not in the release.
    left_out: Vec<String>,
    /// nginx directives that the plugin needs, as settings of kong.conf.
    nginx: Vec<String>,
}

pub fn run(printer: &Printer, args: &PackArgs, source: &PluginSource) -> CommandOutcome {
    let loaded = source::pack_chosen_plugin(source)?;
    let kong = args.linter.kong.unwrap_or_default();
    source::lint_for_kongs(&loaded, &args.linter, &[kong.into()])?;
    let package = loaded.package;

    let (bytes, name) = to_file(&package, args.format)?;
    let file = file::write_output(args.file.clone(), name, &bytes)?;

    let output = describe(&package, file, bytes.len());
    printer.print_value(&output, &output.file.display().to_string(), || {
        let details = prefix_lines("  with       ", &output.modules)
            + &prefix_lines("  needs      ", &output.nginx)
            + &prefix_lines("  left out   ", &output.left_out);
        format!(
            "✔ packed     {} {}   {}, {:.1} KiB   {}\n{}  {}\n",
            output.plugin,
            output.version,
            plural::count(output.files.len(), "file"),
            output.size as f64 / 1024.0,
            output.digest,
            details,
            output.file.display()
        )
    })
}

/// The content of the file and its usual name. A rock cannot hold a plugin in Go, so that always
/// gets a tar.
pub fn to_file(package: &Package, format: PackFormat) -> Result<(Vec<u8>, PathBuf), Fault> {
    let (bytes, name) = match (package.runtime(), format) {
        (Runtime::Go, _) => (
            go::write_archive(package),
            format!("{}.tar.gz", go::stem(package)),
        ),
        (Runtime::Lua, PackFormat::Rock) => (
            rock::write_rock(package),
            format!("{}.all.rock", rock::stem(package)),
        ),
        (Runtime::Lua, PackFormat::TarGz) => (
            rock::write_archive(package),
            format!("{}.tar.gz", rock::stem(package)),
        ),
    };
    let bytes = bytes.map_err(|e| Fault::new(Code::PACK_FAILED, e.to_string()))?;
    Ok((bytes, name.into()))
}

fn describe(package: &Package, file: PathBuf, size: usize) -> PackOutput {
    PackOutput {
        plugin: package.plugin.to_string(),
        version: package.version.clone(),
        digest: package.digest().to_string(),
        file,
        size: size as u64,
        files: package.files.iter().map(|f| f.entry.path.clone()).collect(),
        modules: package
            .extras
            .iter()
            .map(|f| f.entry.path.clone())
            .collect(),
        left_out: package.left_out.clone(),
        nginx: package
            .nginx_settings()
            .unwrap_or_default()
            .iter()
            .map(ToString::to_string)
            .collect(),
    }
}
