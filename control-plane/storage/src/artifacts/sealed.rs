//! Encrypts ("seals") data with XChaCha20-Poly1305, so that only members can read it.
//!
//! ```text
//! magic (16 bytes) | key id (8) | nonce (24) | ciphertext with its tag
//! ```

use chacha20poly1305::aead::{Aead as _, Payload};
use chacha20poly1305::{KeyInit as _, XChaCha20Poly1305, XNonce};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_state::state::SealingKey;
use sha2::{Digest as _, Sha256};

/// No archive starts with these bytes.
const MAGIC: &[u8; 16] = b"\x89kctl-sealed-1\r\n";
const KEY_ID_LEN: usize = 8;
const NONCE_LEN: usize = 24;
pub(super) const HEADER_LEN: usize = MAGIC.len() + KEY_ID_LEN + NONCE_LEN;

pub(crate) fn is_sealed(bytes: &[u8]) -> bool {
    bytes.starts_with(MAGIC)
}

fn key_id(SealingKey(secret): &SealingKey) -> [u8; KEY_ID_LEN] {
    let hash = Sha256::digest([b"kctl sealing key ".as_slice(), secret].concat());
    std::array::from_fn(|n| hash[n])
}

/// The public id of a key.
pub(crate) fn id_of(key: &SealingKey) -> String {
    hex::encode(key_id(key))
}

/// The id of the key that sealed `bytes`.
pub(crate) fn sealed_with(bytes: &[u8]) -> Option<String> {
    Some(hex::encode(bytes.strip_prefix(MAGIC)?.get(..KEY_ID_LEN)?))
}

/// Seals `plaintext`. [`open`] needs the same `context`, so data of one plugin cannot pass for that
/// of another.
pub(crate) fn seal(key: &SealingKey, context: &str, plaintext: &[u8]) -> Result<Vec<u8>, Fault> {
    let nonce: [u8; NONCE_LEN] = rand::random();
    let payload = Payload {
        msg: plaintext,
        aad: context.as_bytes(),
    };
    let cipher = XChaCha20Poly1305::new((&key.0).into());
    let sealed = cipher.encrypt(&XNonce::from(nonce), payload);
    let sealed =
        sealed.map_err(|_| Fault::new(Code::INTERNAL, "cannot seal the saved configurations"))?;
    Ok([MAGIC.as_slice(), &key_id(key), &nonce, &sealed].concat())
}

/// # Errors
/// `SEALING_KEY_WRONG` for another key, `ARTIFACT_STORE` if the bytes were changed or `context`
/// differs.
pub(crate) fn open(key: &SealingKey, context: &str, bytes: &[u8]) -> Result<Vec<u8>, Fault> {
    let damaged = || {
        Fault::new(Code::ARTIFACT_STORE, "the saved configurations are damaged")
            .hint("check the member's disk")
    };
    if !is_sealed(bytes) || bytes.len() < HEADER_LEN {
        return Err(damaged());
    }
    let (header, sealed) = bytes.split_at(HEADER_LEN);
    let (stored_key_id, nonce) = header[MAGIC.len()..].split_at(KEY_ID_LEN);
    if stored_key_id != key_id(key).as_slice() {
        return Err(missing_key_error(
            "this member",
            &hex::encode(stored_key_id),
        ));
    }
    let nonce = XNonce::try_from(nonce).map_err(|_| damaged())?;
    let payload = Payload {
        msg: sealed,
        aad: context.as_bytes(),
    };
    XChaCha20Poly1305::new((&key.0).into())
        .decrypt(&nonce, payload)
        .map_err(|_| damaged())
}

pub(crate) fn missing_key_error(member: &str, id: &str) -> Fault {
    Fault::new(
        Code::SEALING_KEY_WRONG,
        format!("{member} does not have the key {id}, which seals the cluster's secrets"),
    )
    .hint(
        "put that key into its sealing_key_file; to change keys, keep it on the line below the \
         new one",
    )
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
            |key: &SealingKey, context, bytes: &[u8]| open(key, context, bytes).unwrap_err().code;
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
            code(&key, "default/golden", &sealed[..HEADER_LEN - 1]),
            Code::ARTIFACT_STORE
        );
        assert_eq!(
            code(&key, "default/golden", &sealed[..HEADER_LEN + 3]),
            Code::ARTIFACT_STORE
        );
        assert_eq!(format!("{key:?}"), "SealingKey");
    }
}
