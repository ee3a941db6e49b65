//! Seals data so that only members can read it: XChaCha20-Poly1305, with the id of the key in front.

use chacha20poly1305::aead::{Aead as _, Payload};
use chacha20poly1305::{KeyInit as _, XChaCha20Poly1305, XNonce};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use sha2::{Digest as _, Sha256};

use crate::state::SealingKey;

/// No archive starts with these bytes.
const MAGIC: &[u8; 16] = b"\x89kctl-sealed-1\r\n";
const KEY_ID: usize = 8;
const NONCE: usize = 24;
pub(super) const HEAD: usize = MAGIC.len() + KEY_ID + NONCE;

pub(crate) fn is_sealed(bytes: &[u8]) -> bool {
    bytes.starts_with(MAGIC)
}

fn key_id(key: &SealingKey) -> [u8; KEY_ID] {
    let hash = Sha256::digest([b"kctl sealing key ".as_slice(), &key.0].concat());
    std::array::from_fn(|n| hash[n])
}

/// The public id of a key.
pub(crate) fn id_of(key: &SealingKey) -> String {
    hex::encode(key_id(key))
}

/// The id of the key that sealed `bytes`.
pub(crate) fn sealed_with(bytes: &[u8]) -> Option<String> {
    Some(hex::encode(bytes.strip_prefix(MAGIC)?.get(..KEY_ID)?))
}

/// Seals `plain`. [`open`] needs the same `about`, so data of one plugin cannot pass for that of another.
pub(crate) fn seal(key: &SealingKey, about: &str, plain: &[u8]) -> Result<Vec<u8>, Fault> {
    let nonce: [u8; NONCE] = rand::random();
    let payload = Payload {
        msg: plain,
        aad: about.as_bytes(),
    };
    let cipher = XChaCha20Poly1305::new((&key.0).into());
    let sealed = cipher.encrypt(XNonce::from_slice(&nonce), payload);
    let sealed =
        sealed.map_err(|_| Fault::new(Code::INTERNAL, "cannot seal the saved configurations"))?;
    Ok([MAGIC.as_slice(), &key_id(key), &nonce, &sealed].concat())
}

/// # Errors
/// `SEALING_KEY_WRONG` for another key, `ARTIFACT_STORE` if the bytes were changed or `about` differs.
pub(crate) fn open(key: &SealingKey, about: &str, bytes: &[u8]) -> Result<Vec<u8>, Fault> {
    let damaged = || {
        Fault::new(Code::ARTIFACT_STORE, "the saved configurations are damaged")
            .hint("check the member's disk")
    };
    if !is_sealed(bytes) || bytes.len() < HEAD {
        return Err(damaged());
    }
    let (head, sealed) = bytes.split_at(HEAD);
    if head[MAGIC.len()..MAGIC.len() + KEY_ID] != key_id(key) {
        return Err(lacks_key(
            "this member",
            &sealed_with(bytes).unwrap_or_default(),
        ));
    }
    let nonce = XNonce::from_slice(&head[MAGIC.len() + KEY_ID..]);
    let payload = Payload {
        msg: sealed,
        aad: about.as_bytes(),
    };
    XChaCha20Poly1305::new((&key.0).into())
        .decrypt(nonce, payload)
        .map_err(|_| damaged())
}

pub(crate) fn lacks_key(who: &str, id: &str) -> Fault {
    Fault::new(
        Code::SEALING_KEY_WRONG,
        format!("{who} does not have the key {id}, which seals the cluster's secrets"),
    )
    .hint("put that key into its sealing_key_file; to change keys, keep it on the line below the new one")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sealed_data_opens_only_unchanged_with_the_same_key_and_subject() {
        let key = SealingKey([7; 32]);
        let sealed = seal(&key, "default/golden", b"secret words").unwrap();
        assert!(is_sealed(&sealed));
        assert!(!sealed.windows(6).any(|w| w == b"secret"));
        assert_eq!(
            open(&key, "default/golden", &sealed).unwrap(),
            b"secret words"
        );
        assert_ne!(
            seal(&key, "default/golden", b"secret words").unwrap(),
            sealed
        );
        let code =
            |key: &SealingKey, about, bytes: &[u8]| open(key, about, bytes).unwrap_err().code;
        assert_eq!(
            code(&SealingKey([8; 32]), "default/golden", &sealed),
            Code::SEALING_KEY_WRONG
        );
        assert_eq!(code(&key, "default/other", &sealed), Code::ARTIFACT_STORE);
        for at in (0..sealed.len()).step_by(5) {
            let mut bad = sealed.clone();
            bad[at] ^= 1;
            assert!(open(&key, "default/golden", &bad).is_err(), "{at}");
        }
        assert_eq!(
            code(&key, "default/golden", &sealed[..HEAD - 1]),
            Code::ARTIFACT_STORE
        );
        assert_eq!(
            code(&key, "default/golden", &sealed[..HEAD + 3]),
            Code::ARTIFACT_STORE
        );
        assert_eq!(format!("{key:?}"), "SealingKey");
    }
}
