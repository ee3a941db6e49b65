//! Sets up a temporary Kong with the user, the variables and the limits of this node's Kong.

use std::path::PathBuf;

use kctl_kong::conf::effective::Renderer;
use kctl_kong::conf::file::ConfFile;
use kctl_kong::environment::Environment;
use kctl_kong::installation::cli::KongCli;
use kctl_kong::scratch::launcher::Launcher;
use kctl_kong::scratch::preflight::PreflightRunner;
use kctl_kong::scratch::rehearsal::{Confinement, Rehearser};
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::Preflight;
use kctl_reconcile::wanted::WantedPlugins;

use crate::conf_edit::{apply_change, change_for};
use crate::entities::add_licence;
use crate::node::KongNode;
use crate::render::{KongCommand, changing_keys};

pub(crate) struct ScratchKong<'a> {
    node: &'a KongNode,
    pub command: KongCommand,
    working_dir: PathBuf,
}

impl<'a> ScratchKong<'a> {
    /// Adds the node's licence of Kong Enterprise to the variables of `command`.
    pub async fn new(node: &'a KongNode, mut command: KongCommand) -> Self {
        command.environment = add_licence(node, command.environment).await;
        Self {
            node,
            command,
            working_dir: node.working_dir(),
        }
    }

    /// A Kong with the settings of the node's next start. Besides kong.conf, these are the
    /// `start_variables` of its environment. Settings that the last `kong prepare` recorded, but
    /// that neither of those explains, are passed on as variables too.
    pub async fn like_next_start(
        node: &'a KongNode,
        cli: KongCli,
        conf: &ConfFile,
        wanted: &WantedPlugins,
        start_variables: &Environment,
    ) -> Result<Self, Failure> {
        let start_variables = cli.identity.without_root_variables(start_variables);
        let mut environment = Environment::new();
        if let Ok(prepared) = node.read_prepared() {
            // Run `kong prepare` in a temporary prefix, with kong.conf as edited for `wanted`, and
            // see which settings come out different from the running Kong's.
            let edited = apply_change(node, conf, &change_for(node, wanted))?;
            let renderer = Renderer {
                cli: &cli,
                prefix: node.prefix(),
                timeout: node.limits.command,
                managed_keys: &changing_keys(node, &edited, wanted, &prepared)?,
            };
            let (mut differing_keys, _nginx_files) = renderer
                .render(&edited, &start_variables, &prepared)
                .await?;

            // Keep the running Kong's value, unless kong.conf sets the key. A key that an older
            // Kong did not know has no such value, and keeps its default.
            differing_keys
                .retain(|key| conf.conf.get(key).is_none() && prepared.get(key).is_some());
            environment = prepared.as_environment(&differing_keys);
        }
        environment.extend(start_variables);
        Ok(Self::new(node, KongCommand { cli, environment }).await)
    }

    /// Builds a preflight that loads the plugins; callers add the configurations to check. It boots
    /// a Kong if either `mode` or the agent's own configuration asks for that.
    pub fn runner(&self, mode: Preflight) -> PreflightRunner<'_> {
        let stricter_mode = mode.max(self.node.config.preflight);
        PreflightRunner::new(self.launcher(), stricter_mode.into())
    }

    /// Builds the runner of a rehearsal. Its Kongs are sealed: plugins cannot reach the network.
    pub fn rehearser(&self) -> Rehearser<'_> {
        Rehearser {
            launcher: self.launcher(),
            confinement: Confinement::Sealed,
            log_level: "warn",
        }
    }

    fn launcher(&self) -> Launcher<'_> {
        Launcher {
            cli: &self.command.cli,
            dialect: self.node.dialect(),
            prefix: self.node.prefix(),
            working_dir: &self.working_dir,
            environment: &self.command.environment,
            timeout: self.node.limits.command,
            required_memory: self.node.limits.scratch_memory,
        }
    }
}
