//! Decides when the files of a plugin's former release can be deleted from the node.
//!
//! The node keeps the releases that the spec names (`staged`), and the proven one, which Kong was
//! last seen to run. A placement is a release with the method that installed its files. The
//! spec is the state that the leader wants. A plugin is listed if Kong's setting `plugins`
//! names it.

use std::collections::BTreeSet;

use kctl_protocol::mutant::Mutant;
use kctl_protocol::spec::{KongState, ReleaseRef};

use super::PluginOnNode;
use crate::action::Action;
use crate::reconcile::is_down_with_proven_conf;

impl PluginOnNode<'_> {
    /// Plans to delete one stored release that neither the spec nor Kong needs (invariant I1 in
    /// invariants.md).
    pub(super) fn plan_delete(&self) -> Option<Action> {
        if self.may_kong_need_old_files() {
            return None;
        }

        let proven = self.observed.proven.listed.get(self.name);
        let needed: BTreeSet<_> = self
            .spec
            .staged
            .iter()
            .chain(proven)
            .map(ReleaseRef::placement)
            .collect();
        let stored = self.observed.stored.get(self.name)?;
        let placement = stored
            .iter()
            .find(|placement| !needed.contains(*placement))?;
        Some(Action::Delete {
            plugin: self.name.clone(),
            placement: placement.clone(),
        })
    }

    /// Whether Kong could still load files of the plugin that the spec no longer names.
    fn may_kong_need_old_files(&self) -> bool {
        let kong = &self.observed.kong;
        // Workers from before a reload may load any file. A mutant is a bug that tests switch on.
        if kong.facts.old_workers > 0 && !Mutant::OldWorkersIgnored.is_planted() {
            return true;
        }
        if self.spec.enabled.is_some() {
            let runs_enabled_release = self.is_as_wanted();
            return !(runs_enabled_release || self.starts_as_wanted());
        }

        // The spec enables no release. A foreign plugin is one that the user has listed, so Kong
        // loads the user's files and not kctl's.
        if self.is_foreign() {
            return false;
        }

        let are_loaded_plugins_unknown = kong.loaded.is_none();
        let may_be_loaded = kong.facts.state == KongState::Running
            && (are_loaded_plugins_unknown || kong.has_loaded(self.name.as_str()));
        let was_last_seen_running = self.observed.proven.listed.contains_key(self.name);
        self.is_listed() || may_be_loaded || was_last_seen_running
    }

    /// Whether Kong is down, and would start with the release that the spec enables. Both kong.conf
    /// and the output of the last `kong prepare` must name the directory that links to its files.
    fn starts_as_wanted(&self) -> bool {
        let kong = &self.observed.kong;
        is_down_with_proven_conf(self.observed)
            && kong.prepared_link_dir == kong.conf_link_dir
            && self.is_enabled_release_proven()
    }
}
