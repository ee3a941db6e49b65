//! Finds and reads the signature of a plugin's source.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use kctl_package::Package;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::signature;
use kctl_source::PluginSource;

pub fn signing_error(what: impl Display, why: impl Display) -> Fault {
    Fault::new(Code::SIGNING_FAILED, format!("{what}: {why}"))
}

/// Where the signature of a source belongs: `rate-guard.minisig` beside `rate-guard`, or
/// `rate-guard.NAME.minisig` with `--as NAME`. That of a download is in the working directory.
pub fn default_signature_path(source: &PluginSource, package: &Package) -> PathBuf {
    let PluginSource {
        path,
        is_download,
        options,
        ..
    } = source;
    if *is_download {
        return format!("{}-{}.minisig", package.plugin, package.version).into();
    }
    let normalized_path: PathBuf = path.components().collect();
    // `.` and `..` have no name to extend, so their signature is `PLUGIN.minisig` inside them.
    let base_path = if normalized_path.file_name().is_some() {
        normalized_path
    } else {
        path.join(package.plugin.as_str())
    };
    match &options.choice.instance {
        Some(as_name) => with_suffix(&base_path, &format!(".{as_name}.minisig")),
        None => with_suffix(&base_path, ".minisig"),
    }
}

/// Appends `ending` to the file name. `Path::with_extension` would cut off a part of a version, as
/// in `my-auth-1.2`.
pub fn with_suffix(path: &Path, ending: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(ending);
    name.into()
}

/// The signature to upload with the package: from `given`, or from the file beside the source.
/// Empty if there is neither.
///
/// # Errors
/// As [`read_signature`].
pub fn find_signature(
    given: Option<&Path>,
    source: &PluginSource,
    package: &Package,
) -> Result<String, Fault> {
    if let Some(path) = given {
        return read_signature(path, package);
    }
    let default_path = default_signature_path(source, package);
    if default_path.exists() {
        read_signature(&default_path, package)
    } else {
        Ok(String::new())
    }
}

/// Reads a signature of the package.
///
/// # Errors
/// `SIGNING_FAILED`; `SIGNATURE_INVALID` if it was made for other files.
pub fn read_signature(path: &Path, package: &Package) -> Result<String, Fault> {
    let text = kctl_net::file::read_settings(path).map_err(|e| signing_error(path.display(), e))?;
    signature::check_subject(&text, &package.plugin, &package.digest()).map_err(|fault| Fault {
        message: format!("{}: {}", path.display(), fault.message),
        ..fault
    })?;
    Ok(text)
}
