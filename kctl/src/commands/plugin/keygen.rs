//! `kctl plugin keygen`: creates a minisign key pair for signing releases.

use std::path::{Path, PathBuf};

use kctl_client::output::Printer;
use kctl_client::{CommandOutcome, file};
use kctl_install::signature::{signing_error, with_suffix};
use kctl_protocol::fault::Fault;
use kctl_protocol::signature;
use minisign::{KeyAlgorithm, KeyPair};
use serde::Serialize;

use super::sign::PASSWORD_VARIABLE;
use crate::cli::KeygenArgs;

#[derive(Serialize)]
struct KeygenOutput {
    secret_key: PathBuf,
    public_key_file: PathBuf,
    public_key: String,
}

/// Returns the texts of a new secret key and of its public key.
fn generate_key_pair() -> Result<(String, String), minisign::PError> {
    let keys = match std::env::var(PASSWORD_VARIABLE) {
        Ok(password) if !password.is_empty() => {
            KeyPair::generate_encrypted_keypair(KeyAlgorithm::Ed25519, Some(password))?
        }
        _ => KeyPair::generate_unencrypted_keypair(KeyAlgorithm::Ed25519)?,
    };
    let secret = keys.sk.to_box(None)?.into_string();
    let public = keys.pk.to_box()?.into_string();
    Ok((secret, public))
}

/// Never overwrites a key.
fn create_key_file(path: &Path, mode: u32, key: &str) -> Result<(), Fault> {
    file::create(path, mode, key.as_bytes())
        .map_err(|e| signing_error(path.display(), e).hint("choose another name with --file"))
}

pub fn run(printer: &Printer, args: &KeygenArgs) -> CommandOutcome {
    let (secret, public) =
        generate_key_pair().map_err(|e| signing_error("cannot make a key", e))?;
    let secret_key = with_suffix(&args.file, ".key");
    let public_key_file = with_suffix(&args.file, ".pub");
    create_key_file(&secret_key, 0o600, &secret)?;
    create_key_file(&public_key_file, 0o644, &public)?;

    let keys = KeygenOutput {
        secret_key,
        public_key_file,
        public_key: signature::parse_public_key(&public)?,
    };
    printer.print_value(&keys, &keys.public_key, || {
        format!(
            "✔ secret key {}   keep it where you sign; nodes do not need it\n\
             ✔ public key {}   {}\n  \
             accept only plugins that it signed: kctl group set --signed-by {}\n",
            keys.secret_key.display(),
            keys.public_key_file.display(),
            keys.public_key,
            keys.public_key_file.display()
        )
    })
}
