//! Writes a change to Kong's files: edits kong.conf, and runs `kong prepare`.
//!
//! Neither step affects the running workers. Both first save what they overwrite, so that the agent
//! can recover from a crash in between.

use std::collections::BTreeSet;
use std::path::PathBuf;

use kctl_conf_editor::dialect::ReloadMethod;
use kctl_conf_editor::kong_conf::ConfChange;
use kctl_conf_editor::node_conf::NodeConf;
use kctl_host::durable;
use kctl_kong::conf::file::ConfFile;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::environment::Environment;
use kctl_kong::installation::cli::Cli;
use kctl_kong::process::ProcessTree;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use crate::Kong;
use crate::adapter_state::PendingEdit;

/// How often an edit of kong.conf is tried while another program writes the file.
const EDIT_TRIES: usize = 3;

impl Kong {
    /// The current kong.conf, and its text with `change` applied.
    pub(super) fn read_and_edit_conf(
        &self,
        change: &ConfChange,
    ) -> Result<(ConfFile, Vec<u8>), Failure> {
        let conf = self.node.read_conf()?;
        let edited = self.apply_change(&conf, change)?;
        Ok((conf, edited))
    }

    /// Applies the change to the current kong.conf. Reads the file again and retries if another
    /// program has written it in between.
    pub(super) fn write_conf(&self, change: &ConfChange) -> Result<(), Failure> {
        let mut attempt = 1;
        loop {
            let (conf, edited) = self.read_and_edit_conf(change)?;
            // If the node has no kong.conf, `conf.text` is a template that is not on the disk yet.
            if edited == conf.text && !conf.is_new {
                return Ok(());
            }

            // Record the edit and the backup before replacing the file, so that both survive a
            // crash in between.
            self.record_pending_edit(&conf, &edited)?;
            match conf.replace(&edited) {
                Ok(()) => return Ok(()),
                Err(error) if error.code == Code::CONF_CHANGED && attempt < EDIT_TRIES => {
                    attempt += 1;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Saves what a rollback needs: the plugin names that the edit adds and removes, a backup of
    /// kong.conf, and a copy of the output of the last `kong prepare`.
    fn record_pending_edit(&self, conf: &ConfFile, edited: &[u8]) -> Result<(), Failure> {
        let old_names = BTreeSet::from_iter(self.parse_plugin_names(&conf.text)?);
        let new_names = BTreeSet::from_iter(self.parse_plugin_names(edited)?);
        let pending = PendingEdit {
            added: new_names.difference(&old_names).cloned().collect(),
            removed: old_names.difference(&new_names).cloned().collect(),
            master: ProcessTree::of(self.node.prefix()).map(|tree| tree.master),
        };

        let backup_dir = self.node.config.state_dir.join("backup");
        // `None` if the newest backup has this text already.
        let backup_path = conf
            .plan_backup(&backup_dir)
            .map_err(|error| conf.write_failure(&error))?;
        let backup = backup_path.as_deref().map(|path| (path, &*conf.text));
        let kong_env_to_copy = self.has_prepare_command().then(|| self.prepared_path());
        self.node
            .state_file
            .record_intent(pending, backup, kong_env_to_copy.as_deref())
    }

    /// The versions that need a restart for a change are also too old to have `kong prepare`.
    fn has_prepare_command(&self) -> bool {
        self.node.dialect().reload_method != ReloadMethod::Restart
    }

    /// The file to which `kong prepare` writes the effective settings: `.kong_env` in the prefix.
    pub(super) fn prepared_path(&self) -> PathBuf {
        KongEnv::path(self.node.prefix(), &self.node.dialect())
    }

    /// The plugins that the text of a kong.conf lists.
    pub(super) fn parse_plugin_names(&self, text: &[u8]) -> Result<Vec<String>, Failure> {
        NodeConf::parse(text, self.node.dialect().grammar)?.plugins()
    }

    /// Runs `kong prepare`, unless this Kong is too old to have the command.
    pub(super) async fn prepare(
        &self,
        cli: &Cli,
        environment: &Environment,
    ) -> Result<(), Failure> {
        if !self.has_prepare_command() {
            return Ok(());
        }
        // Save a copy of `.kong_env`, because Kong deletes it before it writes the new one.
        self.node.state_file.keep_prepared(&self.prepared_path())?;
        let conf = self.node.config.conf.to_string_lossy();
        let prefix = self.node.prefix().to_string_lossy();
        fault_point("kong.prepare", "before")?;
        let output = cli
            .run(
                &["prepare", "-c", &conf, "-p", &prefix],
                environment,
                self.node.limits.command,
            )
            .await?;
        fault_point("kong.prepare", "done")?;
        if output.succeeded() {
            Ok(())
        } else {
            Err(Failure::new(Code::PREPARE_FAILED, output.failure_reason()))
        }
    }
}

/// Marks a point around one of Kong's commands at which tests can inject a fault; see
/// [`durable::STEPS`].
pub(super) fn fault_point(step: &'static str, point: &'static str) -> Result<(), Failure> {
    durable::fault_point(step, point)
        .map_err(|error| Failure::new(Code::INTERNAL, error.to_string()))
}
