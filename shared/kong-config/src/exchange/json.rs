//! The JSON form in which sets, questions and answers are sent and stored.

use super::{ConfigAnswer, ConfigSet, Question};

/// Generic code is compiled where it is used. These methods are not generic, so they get this
/// crate's optimisation even if the caller is optimised for size.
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
