//! The encoding of all data that members store and send to each other.

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;

/// The first byte of every record. Only a snapshot of the whole state differs: it begins with its
/// [format](kctl_protocol::format) instead, and has its own decoder.
pub const FORMAT: u8 = 1;

/// Version byte, then MessagePack with field names.
///
/// # Errors
/// When a value cannot be written as MessagePack.
pub fn encode<T: Serialize>(value: &T) -> io::Result<Vec<u8>> {
    let mut bytes = vec![FORMAT];
    rmp_serde::encode::write_named(&mut bytes, value).map_err(io::Error::other)?;
    Ok(bytes)
}

/// Decodes what [`encode`] wrote.
///
/// # Errors
/// When the record has another format or is damaged.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    match bytes.split_first() {
        Some((&FORMAT, body)) => rmp_serde::from_slice(body).map_err(io::Error::other),
        Some((other, _)) => Err(io::Error::other(format!(
            "this version of kctl cannot read records of format {other}"
        ))),
        None => Err(io::Error::other("empty record")),
    }
}
