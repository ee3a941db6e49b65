//! Feature levels: what a build can store, replicate and follow.
//!
//! A cluster uses a level only when all its members support it. Raise [`FeatureLevel::SUPPORTED`]
//! with every release that adds a log command, a replicated field, a rule of `apply`, or a part of
//! the spec's hash.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::codes::Code;
use crate::fault::Fault;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FeatureLevel(pub u32);

impl FeatureLevel {
    /// The first build of 0.1.0.
    pub const ONE: Self = Self(1);
    /// The second build of 0.1.0: plugin configurations, signatures, tokens and certificates.
    pub const TWO: Self = Self(2);
    /// 0.2.0: the level is replicated and stored; ephemeral nodes.
    pub const THREE: Self = Self(3);
    /// 0.3.0: a release records the rock and server of each of its libraries; removals and
    /// configurations are watched on traffic; releases in Go.
    pub const FOUR: Self = Self(4);
    /// 0.4.0: operations say how urgent they are, and end only when Kong uses their configurations;
    /// upgrades are rehearsed; releases in Go have options and data files; releases have compiled
    /// modules beside the plugin.
    pub const FIVE: Self = Self(5);
    /// 0.5.0: operations and revisions of configurations belong to changes, whose steps the leader
    /// starts; reports of rehearsals have changed lines, assumptions and commands.
    pub const SIX: Self = Self(6);
    /// 0.6.0: a revision of configurations is a list of edits; repairs of drift are changes;
    /// reports of rehearsals have outputs, removed lines, and whether a request passed.
    pub const SEVEN: Self = Self(7);
    /// The highest level of this build.
    pub const SUPPORTED: Self = Self::SEVEN;

    /// The level in a protobuf field. Builds before level 3 leave the field out.
    pub fn from_wire(number: u32) -> Option<Self> {
        (number > 0).then_some(Self(number))
    }

    pub fn is_first(&self) -> bool {
        *self == Self::ONE
    }

    /// Rejects data of a later build. `what`: the subject of the sentence.
    ///
    /// # Errors
    /// `FEATURE_LEVEL`.
    pub fn check_supported(self, what: impl fmt::Display) -> Result<(), Fault> {
        if self <= Self::SUPPORTED {
            return Ok(());
        }
        let version = env!("CARGO_PKG_VERSION");
        let supported = Self::SUPPORTED;
        let message = format!(
            "{what} has feature level {self}, but kctl {version} supports only {supported}"
        );
        Err(Fault::new(Code::FEATURE_LEVEL, message)
            .hint("install the newer kctl; the data was not changed"))
    }
}

impl Default for FeatureLevel {
    fn default() -> Self {
        Self::ONE
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
