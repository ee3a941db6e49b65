//! `kctl plugin keygen`: creates a minisign key pair for signing releases.

use std::path::PathBuf;

use kctl_shared::signature;
use minisign::KeyPair;
use serde::Serialize;

use super::sign::{PASSWORD, failed, with_suffix};
use crate::cli::KeygenArgs;
use crate::fail::Outcome;
use crate::file;
use crate::output::Printer;

#[derive(Serialize)]
struct KeygenOutput {
    secret_key: PathBuf,
    public_key_file: PathBuf,
    public_key: String,
}

pub fn run(printer: &Printer, args: &KeygenArgs) -> Outcome {
    let made = || {
        let keys = match std::env::var(PASSWORD) {
            Ok(password) if !password.is_empty() => {
                KeyPair::generate_encrypted_keypair(Some(password))?
            }
            _ => KeyPair::generate_unencrypted_keypair()?,
        };
        Ok::<_, minisign::PError>((
            keys.sk.to_box(None)?.into_string(),
            keys.pk.to_box()?.into_string(),
        ))
    };
    let (secret, public) = made().map_err(|e| failed("cannot make a key", e))?;
    let secret_key = with_suffix(&args.file, ".key");
    let public_key_file = with_suffix(&args.file, ".pub");
    for (path, mode, text) in [
        (&secret_key, 0o600, &secret),
        (&public_key_file, 0o644, &public),
    ] {
        let created = file::create(path, mode, text.as_bytes());
        created.map_err(|e| failed(path.display(), e).hint("choose another name with --file"))?;
    }

    let keys = KeygenOutput {
        secret_key,
        public_key_file,
        public_key: signature::public_key(&public)?,
    };
    printer.one(&keys, &keys.public_key, || {
        format!(
            "✔ secret key {}   keep it where you sign; nodes do not need it\n✔ public key {}   {}\n  \
             accept only plugins that it signed: kctl group set --signed-by {}\n",
            keys.secret_key.display(),
            keys.public_key_file.display(),
            keys.public_key,
            keys.public_key_file.display()
        )
    })
}
