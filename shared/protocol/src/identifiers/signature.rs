//! Signatures of releases, in the format of minisign.
//!
//! The signed text is one line with the plugin's name and the digest of its files. So a signature
//! is valid for every install method, and users can also create it with minisign itself.

use std::collections::BTreeSet;

use minisign_verify::{Error, PublicKey, Signature};

use crate::codes::Code;
use crate::digest::Digest;
use crate::fault::Fault;
use crate::name::PluginName;

/// Most keys of a group, and most signatures of a release.
pub const MAX_KEYS_OR_SIGNATURES: usize = 16;

/// Whether a key or a signature, in base64, begins with a mark of Ed25519: `Ed` or `ED`.
///
/// The library also knows SLH-DSA. Members and agents of older releases do not, and all members
/// must judge a log entry alike.
fn is_ed25519(base64: &str) -> bool {
    base64.starts_with("RW") || base64.starts_with("RU")
}

/// The signed text.
pub fn statement(plugin: &PluginName, digest: &Digest) -> String {
    format!("{plugin} {digest}\n")
}

/// Reads a public key, which may be the whole content of minisign's file. Returns the key alone.
///
/// # Errors
/// `SIGNATURE_KEY_INVALID`.
pub fn parse_public_key(text: &str) -> Result<String, Fault> {
    // In minisign's file, the key is the last line, after a comment.
    let key = text.trim().lines().next_back().unwrap_or_default().trim();
    match PublicKey::from_base64(key) {
        Ok(_) if is_ed25519(key) => Ok(key.to_owned()),
        _ => Err(Fault::new(
            Code::SIGNATURE_KEY_INVALID,
            format!("{key:?} is not a public Ed25519 key of minisign"),
        )
        .hint("name the .pub file, or the line in it that starts with RW")),
    }
}

fn parse_signature(text: &str) -> Result<Signature, Fault> {
    match Signature::decode(text) {
        // The first line is a comment.
        Ok(signature) if text.lines().nth(1).is_some_and(is_ed25519) => Ok(signature),
        _ => Err(Fault::new(
            Code::SIGNATURE_INVALID,
            "the text is not an Ed25519 signature of minisign",
        )
        .hint("sign the plugin again: kctl plugin sign PATH --key FILE")),
    }
}

/// Checks that a text is a signature, without any key.
///
/// # Errors
/// `SIGNATURE_INVALID`.
pub fn check_format(text: &str) -> Result<(), Fault> {
    parse_signature(text).map(drop)
}

/// Checks, without any key, that a signature is meant for this release, if its comment says what it
/// is for.
///
/// # Errors
/// `SIGNATURE_INVALID`.
pub fn check_subject(text: &str, plugin: &PluginName, digest: &Digest) -> Result<(), Fault> {
    let signature = parse_signature(text)?;
    let comment = signature.trusted_comment();
    // kctl puts the signed text into the comment. A signature made with minisign may have any.
    let names_release = comment.contains(" sha256:");
    if names_release && comment != statement(plugin, digest).trim() {
        let message = format!("the signature is for {comment}, not for {plugin} {digest}");
        return Err(Fault::new(Code::SIGNATURE_INVALID, message)
            .hint("the sources have changed: sign them again with kctl plugin sign"));
    }
    Ok(())
}

/// Checks that one of the keys signed the release. Without keys, every release may be used.
///
/// # Errors
/// `SIGNATURE_MISSING`, `SIGNATURE_INVALID`, `SIGNATURE_KEY_UNKNOWN`.
pub fn check<'a>(
    keys: &BTreeSet<String>,
    signatures: impl IntoIterator<Item = &'a str>,
    plugin: &PluginName,
    digest: &Digest,
) -> Result<(), Fault> {
    if keys.is_empty() {
        return Ok(());
    }
    let text = statement(plugin, digest);

    let mut rejection = Rejection::Unsigned;
    for signature in signatures {
        let signature = parse_signature(signature)?;
        for key in keys {
            let key = PublicKey::from_base64(key)
                .map_err(|e| Fault::new(Code::SIGNATURE_KEY_INVALID, e.to_string()))?;
            let allow_legacy = false;
            let reason = match key.verify(text.as_bytes(), &signature, allow_legacy) {
                Ok(()) => return Ok(()),
                Err(Error::UnexpectedKeyId) => Rejection::UnknownKey,
                Err(_) => Rejection::WrongSignature,
            };
            rejection = rejection.max(reason);
        }
    }
    Err(rejection.into_fault(plugin, digest))
}

/// Why no key accepts a release. A later variant is more specific, and wins over an earlier one.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Rejection {
    Unsigned,
    UnknownKey,
    WrongSignature,
}

impl Rejection {
    fn into_fault(self, plugin: &PluginName, digest: &Digest) -> Fault {
        let fault = match self {
            Self::Unsigned => Fault::new(
                Code::SIGNATURE_MISSING,
                format!(
                    "{plugin} ({digest}) is not signed, but only signed plugins may be used here"
                ),
            ),
            Self::UnknownKey => Fault::new(
                Code::SIGNATURE_KEY_UNKNOWN,
                format!("{plugin} is signed with a key that is not accepted here"),
            ),
            Self::WrongSignature => Fault::new(
                Code::SIGNATURE_INVALID,
                format!("the signature of {plugin} was made for other files or another plugin"),
            ),
        };
        fault.hint("sign it, then install it again: kctl plugin sign PATH --key FILE")
    }
}
