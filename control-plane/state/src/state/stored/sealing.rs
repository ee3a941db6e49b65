//! Records which key encrypts (seals) the cluster's secrets, if the members keep it in a file.
//!
//! [`crate::state::sealing`] has the rules that change this data.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sealing {
    /// The public id of the current key.
    pub key: String,
    /// The former keys, each encrypted with the current key. Older secrets still need them.
    pub former: Vec<Vec<u8>>,
}
