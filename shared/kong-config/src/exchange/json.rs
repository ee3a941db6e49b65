//! Converts to and from JSON: a group's stored configurations ([`ConfigSet`]), the request that an
//! agent compare them with Kong ([`Question`]), and its reply ([`ConfigAnswer`]).

use super::{ConfigAnswer, ConfigSet, Question};

/// Wraps the generic functions of `serde_json`, so that they are compiled here, with this crate's
/// optimisation level. A direct call would compile them in a crate that may be optimised for size.
pub trait Json: Sized {
    fn to_json(&self) -> serde_json::Result<Vec<u8>>;

    fn from_json(bytes: &[u8]) -> serde_json::Result<Self>;
}

macro_rules! implement_json {
    ($($message:ty),+) => {
        $(impl Json for $message {
            fn to_json(&self) -> serde_json::Result<Vec<u8>> {
                serde_json::to_vec(self)
            }

            fn from_json(bytes: &[u8]) -> serde_json::Result<Self> {
                serde_json::from_slice(bytes)
            }
        })+
    };
}

implement_json!(ConfigAnswer, ConfigSet, Question);
