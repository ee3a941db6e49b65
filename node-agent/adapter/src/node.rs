//! The node's Kong as it is installed and started: its version, user, command line, kong.conf,
//! prepared settings, processes and APIs. Every job of the adapter reaches Kong through it.

mod api_clients;
mod dialect;
mod plugins;
mod version_answer;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use kctl_conf_editor::dialect::ReloadMethod;
use kctl_conf_editor::kong_conf::ManagedLuaPath;
use kctl_kong::admin_api::LastOutage;
use kctl_kong::conf::file::ConfFile;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::conf::targets::KnownTargets;
use kctl_kong::config::{Apply, KongConfig};
use kctl_kong::entities::config_cache::ConfigCache;
use kctl_kong::identity::{IdentityCache, KongIdentity};
use kctl_kong::installation::cli::{KongCli, Template};
use kctl_kong::installation::{self, locate};
use kctl_kong::process::working_directory::WorkingDirCache;
use kctl_kong::process::{self, ProcessTree, start_command, supervised};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use parking_lot::Mutex;

use self::version_answer::{Stamped, VersionAnswer};
use crate::Limits;
use crate::adapter_state::AdapterStateFile;
use crate::health::Health;

/// Reads the node's Kong. Its locks guard only caches of what it has read.
#[derive(Debug)]
pub(crate) struct KongNode {
    pub config: KongConfig,
    pub limits: Limits,
    /// What the adapter must still know after a restart of the agent.
    pub state_file: AdapterStateFile,
    /// Recognizes kctl's entries in `lua_package_path`.
    pub managed_path: ManagedLuaPath,
    /// The latest outage of the database that a request to Kong's APIs has met.
    pub database_outage: LastOutage,
    pub health: Mutex<Health>,
    /// Where the symbolic links to kong.conf and to the declarative file lead.
    pub targets: KnownTargets,
    /// The plugins in a data plane's cached configuration.
    pub config_cache: ConfigCache,

    identity: IdentityCache,
    working_dir: WorkingDirCache,
    /// The settings in `.kong_env`.
    prepared: Mutex<Option<Stamped<Arc<KongEnv>>>>,
    version_answer: Mutex<Option<VersionAnswer>>,
}

impl KongNode {
    pub fn open(config: KongConfig, limits: Limits) -> Self {
        let managed_path =
            ManagedLuaPath::new(&config.lua_dir).with_former(config.former_lua_dir.as_deref());
        Self {
            state_file: AdapterStateFile::open(&config.state_dir),
            targets: KnownTargets::open(&config.state_dir),
            config,
            limits,
            managed_path,
            database_outage: LastOutage::default(),
            health: Mutex::default(),
            config_cache: ConfigCache::default(),
            identity: IdentityCache::default(),
            working_dir: WorkingDirCache::default(),
            prepared: Mutex::default(),
            version_answer: Mutex::default(),
        }
    }

    pub fn prefix(&self) -> &Path {
        &self.config.prefix
    }

    /// Kong's processes, or an error if it is down or stopped.
    pub fn running_processes(&self) -> Result<ProcessTree, Failure> {
        match ProcessTree::of(self.prefix()) {
            None => Err(Failure::new(
                Code::KONG_DOWN,
                "Kong is not running on this node; start it",
            )),
            Some(tree) if tree.stopped => Err(Failure::new(
                Code::KONG_STOPPED,
                "Kong's master process is stopped (SIGSTOP or a debugger); resume it",
            )),
            Some(tree) => Ok(tree),
        }
    }

    /// Returns `outcome`, but blocks while Kong's container shuts down. The agent must not report a
    /// failure that the shutdown caused; see [`supervised::wait_if_stopping`].
    pub async fn unless_stopping<T, E>(&self, outcome: Result<T, E>) -> Result<T, E> {
        supervised::wait_if_stopping(self.prefix(), outcome.is_err()).await;
        outcome
    }

    /// Whether Kong restarts to load a change.
    pub fn must_restart(&self) -> bool {
        self.config.apply == Apply::Restart || self.dialect().reload_method == ReloadMethod::Restart
    }

    /// Working directory of the node's Kong, or its last one.
    pub fn working_dir(&self) -> PathBuf {
        self.working_dir.of(self.prefix())
    }

    /// Reads kong.conf, and checks that no other user has redirected its path.
    pub fn read_conf(&self) -> Result<ConfFile, Failure> {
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
            self.targets
                .check_and_record(path, target)
                .map_err(|error| Failure::new(Code::CONF_OWNER, error.to_string()))?;
        }
        file.check_readable_by(|| self.identity())?;
        Ok(file)
    }

    /// The user and the variables of Kong's master.
    pub fn identity(&self) -> Arc<KongIdentity> {
        self.identity
            .of(&self.config, ProcessTree::of(self.prefix()).as_ref())
    }

    /// Kong's command line, for commands that need neither the node's prefix nor its template.
    pub fn plain_cli(&self) -> KongCli {
        KongCli::new(&self.config.bin, self.identity())
    }

    /// Reads the configuration that the next reload loads. If a killed `kong prepare` has left a
    /// running Kong without one, reads the agent's copy of the former one.
    pub fn read_prepared(&self) -> Result<KongEnv, Failure> {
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
        let agents_copy = &self.state_file.prepared_copy;
        KongEnv::from_file(agents_copy, &dialect).map_err(|_| failure)
    }

    /// As [`Self::read_prepared`], for what runs many times a second: parses the file only after it
    /// changed.
    pub fn read_prepared_cached(&self) -> Result<Arc<KongEnv>, Failure> {
        let dialect = self.dialect();
        let file = dialect
            .prepared_file
            .map_or_else(|| self.config.conf.clone(), |name| self.prefix().join(name));
        let stamp = installation::stamp([file]);

        let mut cache = self.prepared.lock();
        if let Some(cached) = cache.as_ref()
            && cached.stamp == stamp
            && cached.value.dialect == dialect
        {
            return Ok(cached.value.clone());
        }

        // Clear the outdated entry first, in case the file cannot be read.
        *cache = None;
        let prepared = Arc::new(self.read_prepared()?);
        *cache = Some(Stamped {
            stamp,
            value: prepared.clone(),
        });
        Ok(prepared)
    }

    /// Kong's command line, with the user and the limits that this prefix needs.
    pub fn cli(&self, tree: Option<&ProcessTree>) -> Result<KongCli, Failure> {
        let agent_user = rustix::process::geteuid().as_raw();
        let cli = KongCli::new(&self.config.bin, self.identity.of(&self.config, tree));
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
        Ok(KongCli {
            open_files,
            template,
            node_prefix: Some(self.prefix().to_owned()),
            ..cli
        })
    }

    /// Finds the custom nginx template: in the agent's configuration, in Kong's start command, or
    /// in the record of the last reload.
    pub fn find_template(&self, tree: Option<&ProcessTree>) -> Option<Template> {
        let path = self
            .config
            .nginx_conf
            .clone()
            .or_else(|| start_command::template(self.prefix(), tree))
            .or_else(|| self.state_file.snapshot().template(tree))?;
        Some(Template {
            path,
            prefix: self.prefix().to_owned(),
        })
    }
}
