//! Runs a temporary copy of a Go plugin's executable with `-dump`, which makes it print the
//! plugin's name, priority and schema. Its data files are copied too, because it may read them.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Architecture, DUMP_FILE};

use super::explain::REBUILD_HINT;
use crate::error::{packing_error, quote_name};
use crate::go::data::{DataFiles, data_path};
use crate::go::source::GoFiles;
use crate::go::{Dump, ServerOptions};
use crate::package::Package;

/// Runs `-dump` as the current user, or as `nobody` in place of root.
const DEFAULT_USER: Option<(u32, u32)> = None;

/// Runs `-dump` on a copy of this machine's executable. The copy has the name that the executable
/// will have on the nodes, because go-pdk takes the plugin's name from the file.
pub(super) fn run_dump(
    name: &PluginName,
    executables: &BTreeMap<Architecture, String>,
    go_files: &GoFiles,
    data: &DataFiles,
    args: &[String],
) -> Result<Dump, Fault> {
    let manual_hint =
        format!("put it into a directory, with the output of its -dump as {DUMP_FILE}");
    let Some(path) = Architecture::native().and_then(|local_arch| executables.get(&local_arch))
    else {
        let local_arch = Architecture::native_name();
        let built = Vec::from_iter(executables.keys().map(|a| a.as_str()));
        let message = format!(
            "{name} is built only for {}, so this machine ({local_arch}) cannot run its -dump",
            built.join(", ")
        );
        let command =
            Architecture::build_command(local_arch, &format!("{name}-linux-{local_arch}"));
        return Err(
            Fault::new(Code::ARCHITECTURE_MISSING, message).hint(format!(
                "name a directory that also has this build: {command}; or {manual_hint}"
            )),
        );
    };

    let (_dir, file) =
        write_temporary_executable(name, &go_files.files[path], data).map_err(|error| {
            packing_error(
                Code::IO,
                format!("cannot copy {}: {error}", quote_name(path)),
            )
        })?;

    Dump::query(&file, args, DEFAULT_USER, &BTreeMap::new()).map_err(|why| {
        Fault::new(
            Code::NO_PLUGIN_FOUND,
            format!("{} with -dump {why}", quote_name(path)),
        )
        .hint(format!(
            "{REBUILD_HINT}. kctl runs it in TMPDIR, without variables and not as root; \
             if it needs more, {manual_hint}"
        ))
    })
}

/// The priority that a package's executable states with these variables; `None` if it does not run.
pub fn query_priority(package: &Package, variables: &BTreeMap<String, String>) -> Option<i32> {
    let architecture = Architecture::native()?;
    let executable = package.file(&architecture.executable(&package.plugin))?;
    let options = ServerOptions::of(package);
    let mut data = DataFiles::default();
    for file in &options.files {
        data.packed.insert(
            file.clone(),
            package.file(&data_path(architecture, file))?.to_vec(),
        );
    }
    let (_dir, file) = write_temporary_executable(&package.plugin, executable, &data).ok()?;
    Dump::query(&file, options.args(), DEFAULT_USER, variables)
        .ok()?
        .priority()
}

/// The file is deleted when the returned directory is dropped.
fn write_temporary_executable(
    name: &PluginName,
    bytes: &[u8],
    data: &DataFiles,
) -> io::Result<(tempfile::TempDir, PathBuf)> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join(name.as_str());
    for (path, content) in &data.packed {
        let data_file = dir.path().join(path);
        fs::create_dir_all(data_file.parent().unwrap_or(dir.path()))?;
        fs::write(data_file, content)?;
    }
    fs::write(&file, bytes)?;
    fs::set_permissions(&file, Permissions::from_mode(0o755))?;
    Ok((dir, file))
}
