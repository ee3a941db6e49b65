//! How many requests a node's Kong answered, and how many of them with 5xx, by its own counters.
//!
//! A node has no [`ReloadCounts`], rather than one with zeros, if its Kong counts nothing or its agent read no counters
//! before the reload.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::spec::Grant;

/// Requests that were answered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResponseCounts {
    /// With any code.
    pub all: u64,
    /// With 5xx, from Kong or from an upstream.
    pub failed: u64,
}

impl ResponseCounts {
    /// The share of 5xx, between 0 and 1; 0 without requests.
    pub fn share(self) -> f64 {
        if self.all == 0 { 0.0 } else { self.failed as f64 / self.all as f64 }
    }
}

impl std::ops::AddAssign for ResponseCounts {
    fn add_assign(&mut self, more: Self) {
        self.all = self.all.saturating_add(more.all);
        self.failed = self.failed.saturating_add(more.failed);
    }
}

/// Requests that a node answered before and after the last reload for an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReloadCounts {
    /// The grants that the reload was for. The numbers say nothing about other grants.
    pub grants: BTreeSet<Grant>,
    /// In the last `before_ms` milliseconds before the reload.
    pub before: ResponseCounts,
    pub before_ms: u64,
    pub since: ResponseCounts,
}
