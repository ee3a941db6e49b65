//! Records which key seals the cluster's secrets, when the members have that key in a file.
//!
//! [`crate::state::sealing`] has the rules that change this data.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sealing {
    /// The public id of the key.
    pub key: String,
    /// The former keys, each sealed with that one.
    pub former: Vec<Vec<u8>>,
}
