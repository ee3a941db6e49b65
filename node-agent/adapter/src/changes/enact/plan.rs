//! Checks a change of the running Kong's plugins before any file is edited, and gathers what the
//! later steps need.
//!
//! A failed check gives `Waiting` if the agent should retry later, and `Refused` if the change has
//! failed for good.

use kctl_conf_editor::kong_conf::ConfChange;
use kctl_host::durable::{self, ensure_free};
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::process::start_command;
use kctl_protocol::digest::Digest;
use kctl_protocol::spec::{Failure, Purpose};
use kctl_reconcile::gateway::EnactError::{self, Refused, Waiting};
use kctl_reconcile::wanted::WantedPlugins;

use super::Changer;
use crate::changes::preconditions::{
    check_conf_is_in_effect, check_if_responsive, check_reload_preconditions,
};
use crate::changes::restart::check_can_restart;
use crate::conf_edit::{change_for, parse_plugin_names, read_and_edit_conf};
use crate::entities::memory_only::IfBroken;
use crate::entities::rewrites::Rewrites;
use crate::entities::{check_posted_config_allows, check_reload_keeps_entities};
use crate::node::KongNode;
use crate::render::KongCommand;
use crate::render::fast_prepare::PrefixEdit;

/// Bytes for the files that one reload writes. Other changes need much more free space, so that
/// this much is left for their rollback.
const ROLLBACK_DISK_SPACE: u64 = 256 << 10;

/// A change that has passed its checks, with everything that the later steps need.
pub(super) struct ChangePlan<'a> {
    pub wanted: &'a WantedPlugins,
    /// The last verified state.
    pub before: &'a WantedPlugins,
    pub purpose: Purpose,
    pub change: ConfChange,
    /// The text of kong.conf after `change`.
    pub edited: Vec<u8>,
    /// The plugins that `edited` lists.
    pub names: Vec<String>,
    /// The settings of the last `kong prepare` before the change.
    pub prepared: KongEnv,
    /// Set if editing the prepared files is enough, so that `kong prepare` need not run.
    pub prefix_edit: Option<PrefixEdit>,
    /// The user's edits of the declarative file that the releases of `before` reject. A rollback
    /// has to revert them.
    pub rewrites: Rewrites,
    pub command: KongCommand,
}

impl ChangePlan<'_> {
    /// Whether the change only brings Kong back to its last verified state.
    pub fn is_repair(&self) -> bool {
        self.wanted == self.before
    }

    pub fn new_go_releases(&self) -> Vec<Digest> {
        let mut digests = Vec::from_iter(self.wanted.go_releases().map(|(_, new)| new.digest));
        digests.retain(|new| self.before.go_releases().all(|(_, old)| old.digest != *new));
        digests
    }
}

impl Changer {
    /// Runs all checks before the first write, so that a failed one leaves nothing to roll back.
    pub(super) async fn check_and_plan<'a>(
        &self,
        wanted: &'a WantedPlugins,
        before: &'a WantedPlugins,
        purpose: Purpose,
    ) -> Result<ChangePlan<'a>, EnactError> {
        let node = &self.node;
        let tree = node.running_processes().map_err(Waiting)?;
        let prepared = node.read_prepared().map_err(Refused)?;
        let change = change_for(node, wanted);
        let (conf, edited) = read_and_edit_conf(node, &change).map_err(Refused)?;

        // Refuse if the disk is full, a needed restart is impossible, or variables override the
        // edit.
        check_disk_space(node, purpose).map_err(Refused)?;
        check_can_restart(node, &prepared, Some(&tree)).map_err(Refused)?;
        check_conf_is_in_effect(node, &conf, &prepared, wanted).map_err(Refused)?;

        // A configuration from `POST /config` must not use a plugin that the reload drops.
        let names = parse_plugin_names(node, &edited).map_err(Refused)?;
        check_posted_config_allows(node, &prepared, &names, IfBroken::Wait)
            .await
            .map_err(Waiting)?;

        // Kong's database must be up, and no entity may use a plugin that the reload drops. A new
        // release may fix workers that hang, so it may go ahead without their answers. A repair
        // brings no new release, and must pass the checks.
        let preconditions = async {
            let checks = check_reload_preconditions(node, &prepared, &tree, &names);
            if wanted == before {
                checks.await
            } else {
                check_if_responsive(node, &prepared, &names, checks).await
            }
        };
        // To save time, look meanwhile for a shortcut in place of `kong prepare`.
        let shortcut = self
            .renderer
            .plan_fast_prepare(&conf, &edited, &prepared, &tree);
        let (prefix_edit, preconditions) = tokio::join!(shortcut, preconditions);
        preconditions.map_err(Waiting)?;

        // A reload reads the declarative file again, which must not change the running entities.
        let entities_check = check_reload_keeps_entities(node, &prepared, wanted);
        let rewrites = check_if_responsive(node, &prepared, &names, entities_check)
            .await
            .map_err(Refused)?;

        // Find the `KONG_*` variables with which `kong prepare` keeps all other running settings.
        let command = self
            .renderer
            .infer_command(&edited, &prepared, wanted, Some(&tree))
            .await
            .map_err(Refused)?;
        self.renderer
            .check_keeps_nginx_conf(&command.cli, &tree)
            .map_err(Refused)?;

        // The first change on a node warns if the agent cannot see the command that starts Kong,
        // because a `KONG_PLUGINS` there would override kong.conf.
        let is_first_change = before.listed.is_empty() && !wanted.listed.is_empty();
        let is_start_unseen =
            is_first_change && !start_command::is_visible(node.prefix(), Some(&tree));
        self.notices.lock().is_start_unseen = is_start_unseen;
        Ok(ChangePlan {
            wanted,
            before,
            purpose,
            change,
            edited,
            names,
            prepared,
            prefix_edit,
            rewrites,
            command,
        })
    }
}

fn check_disk_space(node: &KongNode, purpose: Purpose) -> Result<(), Failure> {
    let bytes = if purpose.goes_back() {
        ROLLBACK_DISK_SPACE
    } else {
        durable::HEADROOM
    };
    ensure_free(&[node.prefix(), &node.config.state_dir], bytes)
}
