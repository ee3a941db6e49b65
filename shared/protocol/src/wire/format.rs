//! The format: one number for what a build stores, replicates and follows.
//!
//! Builds of different formats do not share a cluster's log, and a build refuses data of a later
//! format. Raise [`Format::CURRENT`] with every release that changes a log command, a replicated
//! field, a rule of `apply`, or what a spec means.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::codes::Code;
use crate::fault::Fault;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Format(pub u32);

impl Format {
    /// The format of this build.
    pub const CURRENT: Self = Self(8);

    /// Rejects data of a later build. `what`: the subject of the sentence.
    ///
    /// # Errors
    /// `FORMAT_MISMATCH`.
    pub fn check_supported(self, what: impl fmt::Display) -> Result<(), Fault> {
        if self <= Self::CURRENT {
            return Ok(());
        }
        let version = env!("CARGO_PKG_VERSION");
        let current = Self::CURRENT;
        let message = format!("{what} has format {self}, but kctl {version} has format {current}");
        Err(Fault::new(Code::FORMAT_MISMATCH, message)
            .hint("install the newer kctl; the data was not changed"))
    }
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
