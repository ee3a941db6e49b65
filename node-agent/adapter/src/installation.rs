//! Finds out how Kong is installed and started: its user, its command line, its
//! kong.conf, and the *prepared* settings that `kong prepare` has made of that file.

mod dialect;
pub(crate) mod state;
mod version_answer;

use std::path::PathBuf;
use std::sync::Arc;

use kctl_kong::conf::file::ConfFile;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::identity::Identity;
use kctl_kong::installation::cli::Cli;
use kctl_kong::installation::{self, locate};
use kctl_kong::process::{self, ProcessTree};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use crate::Kong;

impl Kong {
    /// Working directory of the node's Kong, or its last one.
    pub(crate) fn working_dir(&self) -> PathBuf {
        self.installation.working_dir(self.prefix())
    }

    /// Reads kong.conf, and checks that no other user has redirected its path.
    pub(crate) fn read_conf(&self) -> Result<ConfFile, Failure> {
        let path = &self.config.conf;
        let grammar = self.dialect().grammar;
        // Kong can run without a file at a default path, so that one may be missing. If a file is
        // missing at any other path, the agent's configuration is wrong.
        let file = if locate::is_default_conf_path(path) {
            ConfFile::read_or_new(path, grammar)?
        } else {
            ConfFile::read(path, grammar)?
        };

        // The path may be a symbolic link, and the agent remembers its target. If the target has
        // changed, this checks that the agent may write the new one.
        if let Some(target) = file.resolved_place() {
            self.installation
                .targets()
                .check_and_record(path, target)
                .map_err(|error| Failure::new(Code::CONF_OWNER, error.to_string()))?;
        }
        file.check_readable_by(|| self.identity())?;
        Ok(file)
    }

    /// The user and the variables of Kong's master.
    pub fn identity(&self) -> Arc<Identity> {
        self.installation
            .identity(&self.config, ProcessTree::of(self.prefix()).as_ref())
    }

    /// Kong's command line, for commands that need neither the node's prefix nor its template.
    pub(crate) fn plain_cli(&self) -> Cli {
        Cli::new(&self.config.bin, self.identity())
    }

    /// Reads the configuration that the next reload loads. If a killed `kong prepare` has left a
    /// running Kong without one, reads the agent's copy of the former one.
    pub(crate) fn read_prepared(&self) -> Result<KongEnv, Failure> {
        let dialect = self.dialect();
        if dialect.prepared_file.is_none() {
            // Kong before 0.9 prepares no settings: a reload reads the node's own file.
            return KongEnv::from_legacy_conf(&self.read_conf()?, self.prefix(), dialect);
        }
        let failure = match KongEnv::read(self.prefix(), &dialect) {
            Ok(prepared) => return Ok(prepared),
            Err(failure) => failure,
        };
        let runs_without_prepared_file =
            failure.code == Code::NOT_PREPARED && ProcessTree::of(self.prefix()).is_some();
        if !runs_without_prepared_file {
            return Err(failure);
        }
        let agents_copy = &self.state_file.prepared;
        KongEnv::from_file(agents_copy, &dialect).map_err(|_| failure)
    }

    /// As [`Self::read_prepared`], for what runs many times a second: parses the file only after it
    /// changed.
    pub(crate) fn read_prepared_cached(&self) -> Result<Arc<KongEnv>, Failure> {
        let dialect = self.dialect();
        let file = dialect
            .prepared_file
            .map_or_else(|| self.config.conf.clone(), |name| self.prefix().join(name));
        let metadata_hash = installation::stamp([file]);

        self.installation
            .get_or_read_prepared(metadata_hash, &dialect, || self.read_prepared())
    }

    /// Kong's command line, with the user and the limits that this prefix needs.
    pub(crate) fn cli(&self, tree: Option<&ProcessTree>) -> Result<Cli, Failure> {
        let agent_user = rustix::process::geteuid().as_raw();
        let cli = Cli::new(
            &self.config.bin,
            self.installation.identity(&self.config, tree),
        );
        let user = cli.identity.rights.user;
        let is_agent_root = agent_user == 0;
        if !is_agent_root && agent_user != user {
            let message = format!(
                "the Kong in {} belongs to user {user}, and the agent runs as {agent_user}; \
                 run the agent as that user or as root",
                self.prefix().display()
            );
            return Err(Failure::new(Code::WRONG_USER, message));
        }
        cli.check_can_read(&self.config.conf)?;

        let open_files = tree.and_then(|tree| process::open_files_limit(tree.master.pid));
        let template = self.find_template(tree);
        Ok(Cli {
            open_files,
            template,
            node_prefix: Some(self.prefix().to_owned()),
            ..cli
        })
    }
}
