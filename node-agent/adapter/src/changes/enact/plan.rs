//! Checks a change of the running Kong's plugins before any file is edited, and gathers what the
//! later steps need.
//!
//! A failed check gives `Waiting` if the agent should retry later, and `Refused` if the change has
//! failed for good. A *repair* is a change that brings Kong back to its last verified state. The
//! *prepared* configuration is the output of the last `kong prepare`.

use kctl_conf_editor::kong_conf::ConfChange;
use kctl_host::durable::{self, ensure_free};
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::environment::Environment;
use kctl_kong::installation::cli::Cli;
use kctl_kong::process::ProcessTree;
use kctl_protocol::digest::Digest;
use kctl_protocol::spec::{Failure, Purpose};
use kctl_reconcile::gateway::EnactError::{self, Refused, Waiting};
use kctl_reconcile::wanted::WantedPlugins;

use crate::entities::memory_only::IfBroken;
use crate::entities::rewrites::Rewrites;
use crate::render::fast_prepare::PathReplacement;
use crate::{Kong, entities};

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
    /// The prepared configuration before the change.
    pub prepared: KongEnv,
    /// Set if replacing a path in the prepared files is enough, so that `kong prepare` need not
    /// run.
    pub replacement: Option<PathReplacement>,
    /// The edits of the declarative file that the releases of `before` reject.
    pub rewrites: Rewrites,
    pub cli: Cli,
    pub environment: Environment,
}

impl ChangePlan<'_> {
    pub fn is_repair(&self) -> bool {
        self.wanted == self.before
    }

    pub fn new_go_releases(&self) -> Vec<Digest> {
        self.wanted
            .go_releases()
            .map(|(_, release)| release.digest)
            .filter(|digest| {
                self.before
                    .go_releases()
                    .all(|(_, old)| old.digest != *digest)
            })
            .collect()
    }
}

impl Kong {
    /// Runs all checks before the first write, so that a failed one leaves nothing to roll back.
    pub(super) async fn check_and_plan<'a>(
        &self,
        wanted: &'a WantedPlugins,
        before: &'a WantedPlugins,
        purpose: Purpose,
    ) -> Result<ChangePlan<'a>, EnactError> {
        let tree = self.node.running_processes().map_err(Waiting)?;
        let prepared = self.node.read_prepared().map_err(Refused)?;
        let change = self.change_for(wanted);
        let (conf, edited) = self.read_and_edit_conf(&change).map_err(Refused)?;

        // Refuse if the disk is full, a needed restart is impossible, or variables override the
        // edit.
        self.check_disk_space(purpose).map_err(Refused)?;
        self.check_can_restart(&prepared, Some(&tree))
            .map_err(Refused)?;
        self.check_conf_is_in_effect(&conf, &prepared, wanted)
            .map_err(Refused)?;

        // A configuration from `POST /config` must not use a plugin that the reload drops.
        let names = self.parse_plugin_names(&edited).map_err(Refused)?;
        entities::check_posted_config_allows(&self.node, &prepared, &names, IfBroken::Wait)
            .await
            .map_err(Waiting)?;

        // Kong's database must be up, and no entity may use a plugin that the reload drops. To save
        // time, look meanwhile for a shortcut in place of `kong prepare`.
        let is_repair = wanted == before;
        let (replacement, preconditions) = tokio::join!(
            self.plan_fast_prepare(&conf, &edited, &prepared, &tree),
            self.check_database_and_used_plugins(&prepared, &tree, &names, is_repair)
        );
        preconditions.map_err(Waiting)?;

        // A reload reads the declarative file again, which must not change the running entities.
        // This check is skipped if Kong's workers do not answer and the reload drops no plugin.
        let mut rewrites = Rewrites::new();
        let entities_check = async {
            rewrites = entities::check_reload_keeps_entities(&self.node, &prepared, wanted).await?;
            Ok(())
        };
        self.check_if_responsive(&prepared, &names, entities_check)
            .await
            .map_err(Refused)?;

        // Find the `KONG_*` variables with which `kong prepare` keeps all other running settings.
        let cli = self.node.cli(Some(&tree)).map_err(Refused)?;
        let environment = self
            .infer_environment(&cli, &edited, &prepared, wanted, Some(tree.master))
            .await
            .map_err(Refused)?;
        self.check_keeps_nginx_conf(&cli, &tree).map_err(Refused)?;

        // The first change on a node warns if the agent cannot see the command that starts Kong.
        let is_first_change = before.listed.is_empty() && !wanted.listed.is_empty();
        self.record_start_visibility(is_first_change, Some(&tree));
        Ok(ChangePlan {
            wanted,
            before,
            purpose,
            change,
            edited,
            names,
            prepared,
            replacement,
            rewrites,
            cli,
            environment,
        })
    }

    /// These checks need answers from Kong's workers. A new release may fix workers that hang, so
    /// it may go ahead without their answers. A repair brings no new release, and always waits.
    async fn check_database_and_used_plugins(
        &self,
        prepared: &KongEnv,
        tree: &ProcessTree,
        names: &[String],
        is_repair: bool,
    ) -> Result<(), Failure> {
        let checks = self.check_reload_preconditions(prepared, tree, names);
        if is_repair {
            checks.await
        } else {
            self.check_if_responsive(prepared, names, checks).await
        }
    }

    fn check_disk_space(&self, purpose: Purpose) -> Result<(), Failure> {
        let bytes = if purpose.goes_back() {
            ROLLBACK_DISK_SPACE
        } else {
            durable::HEADROOM
        };
        ensure_free(&[self.node.prefix(), &self.node.config.state_dir], bytes)
    }
}
