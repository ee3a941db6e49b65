//! Asks an agent to rehearse a change: to send the same requests through the gateway before and
//! after it, in temporary Kongs. This is a part of [`super::Question`], the message in which the
//! control plane asks the agent to compare plugin configurations with its Kong.

use std::collections::BTreeSet;
use std::time::Duration;

use kctl_protocol::intent::IntendedEffects;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{ReleaseRef, SignaturePolicy};
use serde::{Deserialize, Serialize};

/// What the agent must know about the change, besides its edits of configurations.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RehearsalRequest {
    /// The effects that the user has accepted with `--accept`.
    pub intended: IntendedEffects,
    /// The plugins that the change removes, with all their configurations.
    pub removed: BTreeSet<PluginName>,
    pub releases: Vec<ComingRelease>,
}

impl RehearsalRequest {
    /// After this time, the agent answers that it has not rehearsed the change. The time includes
    /// waiting for another rehearsal, downloading releases, and sending the requests.
    pub const TIME_LIMIT: Duration = Duration::from_secs(90);

    pub fn changes_code(&self) -> bool {
        !self.removed.is_empty() || !self.releases.is_empty()
    }

    /// The plugins that get a release.
    pub fn list_coming_plugins(&self) -> BTreeSet<PluginName> {
        self.releases
            .iter()
            .map(|coming| coming.plugin.clone())
            .collect()
    }
}

/// A release that the change installs. The agent downloads its files from a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComingRelease {
    pub plugin: PluginName,
    /// The agent unpacks it into a temporary directory, whatever install method it names.
    pub release: ReleaseRef,
    /// The group's keys and the release's signatures, as in the spec of an install.
    pub signed: SignaturePolicy,
}
