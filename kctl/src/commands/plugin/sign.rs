//! `kctl plugin keygen | sign`: signs releases with a key of minisign.

use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use kctl_package::Package;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::signature;
use kctl_source::Source;
use minisign::{SecretKey, SecretKeyBox};
use serde::Serialize;

use super::source;
use crate::cli::SignArgs;
use crate::fail::Outcome;
use crate::output::Printer;

/// Password of the secret key, for scripts.
pub const PASSWORD: &str = "KCTL_KEY_PASSWORD";

#[derive(Serialize)]
struct SignOutput {
    plugin: String,
    version: String,
    digest: String,
    signature: PathBuf,
}

pub fn failed(what: impl Display, why: impl Display) -> Fault {
    Fault::new(Code::SIGNING_FAILED, format!("{what}: {why}"))
}

pub fn run(printer: &Printer, args: &SignArgs, source: &Source) -> Outcome {
    let package = source::take(source)?.package;
    let key = secret_key(&args.key)?;
    let statement = signature::statement(&package.plugin, &package.digest());
    let made = minisign::sign(
        None,
        &key,
        statement.as_bytes(),
        Some(statement.trim()),
        None,
    );
    let made = made.map_err(|e| failed("cannot sign", e))?;
    let file = args
        .file
        .clone()
        .unwrap_or_else(|| beside(source, &package));
    fs::write(&file, made.into_string()).map_err(|e| failed(file.display(), e))?;
    let signed = SignOutput {
        plugin: package.plugin.to_string(),
        version: package.version.clone(),
        digest: package.digest().to_string(),
        signature: file,
    };
    printer.one(&signed, &signed.signature.display().to_string(), || {
        let SignOutput {
            plugin,
            version,
            digest,
            signature,
        } = &signed;
        format!(
            "✔ signed     {plugin} {version}   {digest}\n  {}\n",
            signature.display()
        )
    })
}

/// Reads the key. minisign asks for the password of a protected one, unless a variable has it.
fn secret_key(path: &Path) -> Result<SecretKey, Fault> {
    let text = fs::read_to_string(path).map_err(|e| failed(path.display(), e))?;
    if let Some(key) = without_checksum(&text) {
        return Ok(key);
    }

    let read = || SecretKeyBox::from_string(&text);
    let plain = read().and_then(SecretKeyBox::into_unencrypted_secret_key);
    plain
        .or_else(|_| read()?.into_secret_key(std::env::var(PASSWORD).ok()))
        .map_err(|e| {
            failed(path.display(), e).hint(format!(
                "name a secret key of minisign; {PASSWORD} can hold its password"
            ))
        })
}

/// Reads a key of `minisign -G -W`. It has neither a key derivation nor a checksum, and the library insists on the checksum.
fn without_checksum(text: &str) -> Option<SecretKey> {
    let bytes = BASE64.decode(text.lines().nth(1)?.trim()).ok()?;
    let is_such = bytes.starts_with(b"Ed\0\0") && bytes.ends_with(&[0; 32]);
    SecretKey::from_bytes(&bytes).ok().filter(|_| is_such)
}

/// Where the signature of a source belongs: `rate-guard.minisig` beside `rate-guard`, or `rate-guard.NAME.minisig` with
/// `--as NAME`. That of a download is in the working directory.
fn beside(
    Source {
        path,
        is_download,
        options,
        ..
    }: &Source,
    package: &Package,
) -> PathBuf {
    if *is_download {
        return format!("{}-{}.minisig", package.plugin, package.version).into();
    }
    let clean: PathBuf = path.components().collect();
    // `.` and `..` have no name.
    let named = if clean.file_name().is_some() {
        clean
    } else {
        path.join(package.plugin.as_str())
    };
    let instance = options
        .choice
        .instance
        .as_ref()
        .map(|name| format!(".{name}"))
        .unwrap_or_default();
    with_suffix(&named, &format!("{instance}.minisig"))
}

/// Appends to the name, which can have a version with dots.
pub fn with_suffix(path: &Path, ending: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(ending);
    name.into()
}

/// The signature to upload with the package: from `given`, or from the file beside the source.
///
/// # Errors
/// `SIGNATURE_INVALID` if it was made for other files.
pub fn find(given: Option<&Path>, source: &Source, package: &Package) -> Result<String, Fault> {
    let usual = beside(source, package);
    let path = given.unwrap_or(&usual);
    if given.is_none() && fs::read_to_string(path).is_err() {
        return Ok(String::new());
    }
    read(path, package)
}

/// Reads a signature of the package.
///
/// # Errors
/// `SIGNING_FAILED`; `SIGNATURE_INVALID` if it was made for other files.
pub fn read(path: &Path, package: &Package) -> Result<String, Fault> {
    let text = fs::read_to_string(path).map_err(|e| failed(path.display(), e))?;
    signature::check_subject(&text, &package.plugin, &package.digest()).map_err(|fault| Fault {
        message: format!("{}: {}", path.display(), fault.message),
        ..fault
    })?;
    Ok(text)
}
