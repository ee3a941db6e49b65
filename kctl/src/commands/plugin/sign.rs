//! `kctl plugin sign`: signs a release with a minisign key.

use std::fs;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use kctl_client::CommandOutcome;
use kctl_client::output::Printer;
use kctl_install::signature::{default_signature_path, signing_error};
use kctl_install::source;
use kctl_protocol::fault::Fault;
use kctl_protocol::signature;
use kctl_source::PluginSource;
use minisign::{KeyAlgorithm, SecretKey, SecretKeyBox};
use serde::Serialize;

use crate::cli::SignArgs;

/// Password of the secret key, for scripts.
pub const PASSWORD_VARIABLE: &str = "KCTL_KEY_PASSWORD";

#[derive(Serialize)]
struct SignOutput {
    plugin: String,
    version: String,
    digest: String,
    signature: PathBuf,
}

pub fn run(printer: &Printer, args: &SignArgs, source: &PluginSource) -> CommandOutcome {
    let package = source::pack_chosen_plugin(source)?.package;
    let key = read_secret_key(&args.key)?;
    if key.algorithm() != KeyAlgorithm::Ed25519 {
        let fault = signing_error(args.key.display(), "it is not an Ed25519 key");
        return Err(fault.hint("make one: kctl plugin keygen").into());
    }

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
