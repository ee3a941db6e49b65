//! Stores and loads the sets of configurations that revisions refer to. They are encrypted, and
//! stay out of the log.

use std::collections::BTreeSet;
use std::sync::Arc;

use kctl_admission::configs::suspended;
use kctl_kong_config::exchange::{ConfigSet, Json as _};
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_state::state::configs::{ConfigRevision, Configs, is_outdated};
use kctl_storage::vault::Vault;

use crate::access::ensure_group_allowed;
use crate::api::{LocalMember, internal_error};

#[derive(Clone)]
pub struct RevisionStore {
    pub member: Arc<LocalMember>,
    pub vault: Vault,
}

impl RevisionStore {
    pub fn copy_newest(&self, group: &GroupName) -> Option<ConfigRevision> {
        self.member
            .with_state(|state| state.groups.get(group)?.configs.newest().cloned())
    }

    /// The number of the newest revision, if there is one.
    pub fn newest_number(&self, group: &GroupName) -> Option<u32> {
        self.copy_newest(group).map(|newest| newest.number)
    }

    pub fn copy_configs(&self, group: &GroupName) -> Configs {
        self.member
            .with_state(|state| Some(state.groups.get(group)?.configs.clone()))
            .unwrap_or_default()
    }

    /// The plugins of `set` whose configurations must not be written to Kong, because the plugin
    /// was removed, is being removed, or is being installed for the first time.
    pub fn list_suspended_plugins(&self, group: &GroupName, set: &ConfigSet) -> BTreeSet<String> {
        self.member
            .with_state(|state| suspended::list_plugins(state, group, set))
    }

    /// Reads and unseals the set of a revision. `None` gives the empty set.
    pub async fn load_set(
        &self,
        group: &GroupName,
        set: Option<Digest>,
    ) -> Result<ConfigSet, Fault> {
        ensure_group_allowed(group)?;
        let Some(set) = set else {
            return Ok(ConfigSet::default());
        };
        let bytes = load_set_json(&self.vault, group, &set).await?;
        ConfigSet::from_json(&bytes).map_err(internal_error)
    }

    /// Loads the set of the newest revision, and updates it with what has happened since it was
    /// stored.
    pub async fn load_current_set(
        &self,
        group: &GroupName,
        newest: Option<&ConfigRevision>,
    ) -> Result<ConfigSet, Fault> {
        let digest = newest.map(|revision| revision.set);
        let mut set = self.load_set(group, digest).await?;

        // Once the revision is written to Kong, `applied` holds the ids that Kong rejected. Only
        // these are still to be created; the set's other pending writes are done.
        if let Some(revision) = newest
            && let Some(refused_by_kong) = &revision.applied
        {
            set.mark_applied(|id| refused_by_kong.contains_key(id));
            set.written_revision = revision.number;
        }

        // A plugin that was removed and installed anew has lost its former configurations.
        self.member.with_state(|state| {
            if let Some(record) = state.groups.get(group) {
                let stored_at = record.configs.newest().map(|revision| revision.at);
                set.forget(|entry| is_outdated(record, &entry.name, stored_at.unwrap_or_default()));
            }
        });
        Ok(set)
    }
}

/// Encrypts the set, and stores it on a majority of members.
pub(crate) async fn store_set_json(
    vault: &Vault,
    group: &GroupName,
    json: &[u8],
) -> Result<Digest, Fault> {
    vault.seal_and_store(&sealing_context(group), json).await
}

pub(crate) async fn load_set_json(
    vault: &Vault,
    group: &GroupName,
    set: &Digest,
) -> Result<Vec<u8>, Fault> {
    vault.load_and_unseal(&sealing_context(group), set).await
}

/// Keeps the set of one group from being decrypted as that of another.
fn sealing_context(group: &GroupName) -> String {
    format!("{group}/configurations")
}
