//! A database migration of a plugin's release, as far as its source shows it.

use serde::{Deserialize, Serialize};

use crate::digest::Digest;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migration {
    /// Kong runs each name once for a plugin, whatever its content.
    pub name: String,
    /// Hash over the code, without comments and white space.
    pub content: Digest,
    /// Whether it has a `teardown`, the second phase, which deletes what former releases read.
    pub has_teardown: bool,
}
