//! `kctl plugin sign`: signs a release with a minisign key. Also finds the signature of a source
//! for the commands that upload one.

use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use kctl_package::Package;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::signature;
use kctl_source::Source;
use minisign::{SecretKey, SecretKeyBox};
use serde::Serialize;

use super::source;
use crate::cli::SignArgs;
use crate::fail::Outcome;
use crate::output::Printer;

/// Password of the secret key, for scripts.
pub const PASSWORD_VARIABLE: &str = "KCTL_KEY_PASSWORD";

#[derive(Serialize)]
struct SignOutput {
    plugin: String,
    version: String,
    digest: String,
    signature: PathBuf,
}

pub fn signing_error(what: impl Display, why: impl Display) -> Fault {
    Fault::new(Code::SIGNING_FAILED, format!("{what}: {why}"))
}

pub fn run(printer: &Printer, args: &SignArgs, source: &Source) -> Outcome {
    let package = source::pack_chosen_plugin(source)?.package;
    let key = read_secret_key(&args.key)?;

    // kctl signs a short text with the plugin's name and digest, not the files themselves.
    let statement = signature::statement(&package.plugin, &package.digest());
    let public_key = None;
    let trusted_comment = Some(statement.trim());
    let untrusted_comment = None;
    let signature_box = minisign::sign(
        public_key,
        &key,
        statement.as_bytes(),
        trusted_comment,
        untrusted_comment,
    );
    let signature_box = signature_box.map_err(|e| signing_error("cannot sign", e))?;

    let file = args
        .file
        .clone()
        .unwrap_or_else(|| default_signature_path(source, &package));
    fs::write(&file, signature_box.into_string()).map_err(|e| signing_error(file.display(), e))?;

    let output = SignOutput {
        plugin: package.plugin.to_string(),
        version: package.version.clone(),
        digest: package.digest().to_string(),
        signature: file,
    };
    printer.print_value(&output, &output.signature.display().to_string(), || {
        let SignOutput {
            plugin,
            version,
            digest,
            signature,
        } = &output;
        format!(
            "✔ signed     {plugin} {version}   {digest}\n  {}\n",
            signature.display()
        )
    })
}

/// Reads the key. minisign asks for the password of a protected one, unless a variable has it.
fn read_secret_key(path: &Path) -> Result<SecretKey, Fault> {
    let text = kctl_net::file::read_settings(path).map_err(|e| signing_error(path.display(), e))?;
    if let Some(key) = parse_key_without_checksum(&text) {
        return Ok(key);
    }

    // Each conversion consumes its box, so the attempt with a password parses the text again.
    let read = || SecretKeyBox::from_string(&text);
    let plain = read().and_then(SecretKeyBox::into_unencrypted_secret_key);
    plain
        .or_else(|_| read()?.into_secret_key(std::env::var(PASSWORD_VARIABLE).ok()))
        .map_err(|e| {
            signing_error(path.display(), e).hint(format!(
                "name a secret key of minisign; {PASSWORD_VARIABLE} can hold its password"
            ))
        })
}

/// Reads a key without a password, as `minisign -G -W` makes it. Its key derivation and its
/// checksum are all zeros, and the library rejects that checksum.
fn parse_key_without_checksum(text: &str) -> Option<SecretKey> {
    // The first line is a comment.
    let key_line = text.lines().nth(1)?;
    let bytes = BASE64.decode(key_line.trim()).ok()?;
    // The key begins with its algorithm and its key derivation, and ends with its checksum.
    if !bytes.starts_with(b"Ed\0\0") || !bytes.ends_with(&[0; 32]) {
        return None;
    }
    SecretKey::from_bytes(&bytes).ok()
}

/// Where the signature of a source belongs: `rate-guard.minisig` beside `rate-guard`, or
/// `rate-guard.NAME.minisig` with `--as NAME`. That of a download is in the working directory.
fn default_signature_path(source: &Source, package: &Package) -> PathBuf {
    let Source {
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
    source: &Source,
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
