//! The [`Gateway`] for Kong: runs its command line and queries its HTTP APIs.

mod changes;
mod entities;
mod runtime;
mod traffic;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use kctl_conf_editor::dialect::ReloadMethod;
use kctl_conf_editor::kong_conf::{ConfChange, ManagedLuaPath};
use kctl_kong_config::declarative::Edit;
use kctl_kong_config::exchange::{KongSnapshot as Configuration, Needs};
use kctl_shared::codes::Code;
use kctl_shared::name::PluginName;
use kctl_shared::nginx::NginxSetting;
use kctl_shared::probe::Probe;
use kctl_shared::spec::{Entity, Failure, LatePlane};
use tokio::sync::{Mutex, Notify};

use self::changes::migrate;
use self::entities::{declare, detach, fileless};
use self::runtime::{dialect, servers, upgrade};
use self::traffic::gauges;
use super::adapter_state::AdapterStateFile;
use super::admin_api::{AdminApi, Credentials};
use super::conf::effective::EnvironmentCache;
use super::conf::file::{self, ConfFile};
use super::conf::kong_env::KongEnv;
use super::entities::config_cache::ConfigCache;
use super::installation::cli::Cli;
use super::installation::locate;
use super::process::{self, ProcessTree, supervised, working_directory};
use super::scratch::preflight;
use super::{
    EnactError, Gateway, KongObservation, POSTED, Pace, Preflight, Progress, SecretFields, TrafficSample,
    WantedPlugins, scratch,
};

/// Where a node's Kong is. All paths are absolute.
#[derive(Clone, Debug)]
pub struct KongConfig {
    pub bin: PathBuf,
    pub conf: PathBuf,
    pub prefix: PathBuf,
    /// The custom nginx template, where Kong's start command does not show it.
    pub nginx_conf: Option<PathBuf>,
    pub state_dir: PathBuf,
    /// Holds `gen/<generation>`.
    pub lua_dir: PathBuf,
    pub preflight: Preflight,
    pub apply: Apply,
    pub credentials: Credentials,
}

/// How Kong loads a changed list of plugins. Kong before 0.11 is always restarted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Apply {
    /// `kong prepare` and a reload: no request is lost.
    #[default]
    Reload,
    /// `kong restart`: the node serves no requests for a moment.
    Restart,
}

/// Time limits, and how many old configurations may still have workers.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// One of Kong's commands; a start with a port clash alone takes several seconds.
    pub command: Duration,
    /// From the HUP until a complete new set of workers is proven.
    pub proof: Duration,
    /// One HTTP answer.
    pub http: Duration,
    /// Generations of old workers that may still run when Kong is reloaded again.
    pub old_generations: usize,
    /// Bytes of memory that must be free in the agent's cgroup to start a scratch Kong.
    pub scratch_memory: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            command: Duration::from_secs(60),
            proof: Duration::from_secs(30),
            http: Duration::from_secs(5),
            old_generations: 4,
            scratch_memory: preflight::MEMORY,
        }
    }
}

/// A result of a change that later observations report.
#[derive(Debug, Default)]
struct Notice(std::sync::Mutex<Option<Failure>>);

impl Notice {
    fn lock(&self) -> MutexGuard<'_, Option<Failure>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug)]
pub struct Kong {
    config: KongConfig,
    limits: Limits,
    ours: ManagedLuaPath,
    inferred: EnvironmentCache,
    record: AdapterStateFile,
    known: dialect::DialectCache,
    following: detach::DetachWatches,
    readable: declare::PluginNamesCache,
    posted: fileless::PostedCache,
    cached: ConfigCache,
    directory: working_directory::WorkingDirCache,
    sampler: std::sync::Mutex<traffic::Sampler>,
    gauges: gauges::Gauges,
    proof_given_up: Notify,
    migrating: migrate::MigrationCache,
    /// What still keeps Kong from starting after the last fix.
    obstacle: Notice,
    /// What the last preflight could not check.
    unchecked: Notice,
    server_outages: servers::OutageCache,
    upgrade: upgrade::UpgradeWatch,
    /// The last change was the first on this node, and Kong's start command was not visible.
    start_unseen: AtomicBool,
    /// Reloads and restarts since the agent started.
    reloads: AtomicU64,
    /// One change at a time.
    changing: Mutex<()>,
}

impl Kong {
    pub fn new(config: KongConfig) -> Self {
        Self::with_limits(config, Limits::default())
    }

    pub fn with_limits(config: KongConfig, limits: Limits) -> Self {
        scratch::sweep(&config.prefix);
        file::sweep(&config.conf);
        Self::beside(config, limits)
    }

    /// For use beside an agent that may be working on the same node: does not delete that agent's temporary files.
    pub fn beside(config: KongConfig, limits: Limits) -> Self {
        let (ours, record) =
            (ManagedLuaPath::new(&config.lua_dir), AdapterStateFile::open(&config.state_dir));
        Self {
            config,
            limits,
            ours,
            inferred: EnvironmentCache::default(),
            record,
            known: dialect::DialectCache::default(),
            following: detach::DetachWatches::default(),
            readable: declare::PluginNamesCache::default(),
            posted: fileless::PostedCache::default(),
            cached: ConfigCache::default(),
            directory: working_directory::WorkingDirCache::default(),
            sampler: std::sync::Mutex::default(),
            gauges: gauges::Gauges::default(),
            proof_given_up: Notify::new(),
            migrating: migrate::MigrationCache::default(),
            obstacle: Notice::default(),
            unchecked: Notice::default(),
            server_outages: servers::OutageCache::default(),
            upgrade: upgrade::UpgradeWatch::default(),
            start_unseen: AtomicBool::default(),
            reloads: AtomicU64::new(0),
            changing: Mutex::default(),
        }
    }

    fn prefix(&self) -> &Path {
        &self.config.prefix
    }

    /// Working directory of the node's Kong, or its last one.
    fn running_in(&self) -> PathBuf {
        self.directory.of(self.prefix())
    }

    fn conf(&self) -> Result<ConfFile, Failure> {
        let (path, grammar) = (&self.config.conf, self.dialect().grammar);
        // Only a file at a default path may be missing. Any other path was configured and would be wrong.
        let read = if locate::is_usual(path) { ConfFile::read_or_begin } else { ConfFile::read };
        Ok(read(path, grammar)?)
    }

    /// The configuration that the next HUP loads. If a killed `prepare` left none, the copy of the former one.
    fn armed(&self) -> Result<KongEnv, Failure> {
        let dialect = self.dialect();
        if dialect.armed.is_none() {
            // nginx reads the node's own file.
            return KongEnv::of(&self.conf()?, self.prefix(), dialect);
        }
        KongEnv::read(self.prefix(), &dialect).or_else(|failure| match failure.code {
            Code::NOT_PREPARED if ProcessTree::of(self.prefix()).is_some() => {
                KongEnv::from_file(self.record.kept_armed(), &dialect).map_err(|_| failure)
            }
            _ => Err(failure),
        })
    }

    /// Kong's command line, with the user and the limits that this prefix needs.
    fn cli(&self, armed: Option<&KongEnv>, tree: Option<&ProcessTree>) -> Result<Cli, Failure> {
        let me = rustix::process::geteuid().as_raw();
        let user = armed.map(|armed| armed.user(tree)).filter(|(user, _)| *user != me);
        if let Some((user, _)) = user.filter(|_| me != 0) {
            let message = format!(
                "the Kong in {} belongs to user {user}, and the agent runs as {me}; run the agent as that user or as root",
                self.prefix().display()
            );
            return Err(Failure::new(Code::WRONG_USER, message));
        }
        let open_files = tree.and_then(|tree| process::open_files_limit(tree.master.pid));
        let (template, node) = (self.template(tree), Some(self.prefix().to_owned()));
        Ok(Cli { user, open_files, template, node, ..Cli::plain(&self.config.bin) })
    }

    fn admin(&self, armed: &KongEnv) -> Option<AdminApi> {
        AdminApi::admin(armed, &self.config.credentials, self.limits.http)
    }

    fn status_api(&self, armed: &KongEnv) -> Option<AdminApi> {
        AdminApi::status(armed, &self.config.credentials, self.limits.http)
    }

    /// See [`AdminApi::check_certificates`]. Without both APIs, a reload cannot be proved.
    async fn check_certificates(&self, armed: &KongEnv) -> Result<(), Failure> {
        for api in [self.admin(armed), self.status_api(armed)].into_iter().flatten() {
            api.check_certificates().await?;
        }
        Ok(())
    }

    /// The Admin API, or an error where there is none.
    fn entities_api(&self) -> Result<AdminApi, Failure> {
        let armed = self.armed()?;
        self.admin(&armed).ok_or_else(|| {
            let message = "this node has no Admin API that the agent can use (admin_listen)";
            Failure::new(Code::NO_ADMIN_API, message)
        })
    }

    /// The text with `change` applied, if this Kong supports it.
    ///
    /// # Errors
    /// `NGINX_UNSUPPORTED`, and those of the editor.
    fn edit(&self, conf: &ConfFile, change: &ConfChange) -> Result<Vec<u8>, Failure> {
        let dialect = self.dialect();
        let first = change.nginx.iter().flatten().next();
        if let (false, Some(setting)) = (dialect.injects(), first) {
            let version = dialect.version;
            let message = format!(
                "Kong {version} cannot pass `{setting}` from kong.conf to nginx; Kong 0.15 and later can"
            );
            return Err(Failure::new(Code::NGINX_UNSUPPORTED, message));
        }
        Ok(conf.conf.edit(change, &self.ours)?)
    }

    /// nginx settings that kctl manages: wanted now, proven before, or in one of kctl's lines.
    fn own_nginx(&self, conf: &ConfFile, wanted: &WantedPlugins) -> BTreeSet<NginxSetting> {
        let mut ours: BTreeSet<_> = &conf.conf.nginx() - &conf.conf.users_nginx();
        ours.extend(wanted.nginx());
        ours.extend(self.record.memory().proof.map(|proof| proof.wanted.nginx()).unwrap_or_default());
        ours
    }

    /// Passes an outcome on; see [`supervised::wait_if_stopping`].
    async fn unless_stopping<T, E>(&self, outcome: Result<T, E>) -> Result<T, E> {
        supervised::wait_if_stopping(self.prefix(), outcome.is_err()).await;
        outcome
    }

    /// Whether Kong restarts to load a change.
    fn restarts(&self) -> bool {
        self.config.apply == Apply::Restart || self.dialect().takes == ReloadMethod::Restart
    }
}

/// The edit that makes the configuration file match `wanted`.
fn change_for(wanted: &WantedPlugins) -> ConfChange {
    let names = |set: &BTreeSet<PluginName>| set.iter().map(ToString::to_string).collect();
    ConfChange {
        add: wanted.listed.keys().map(ToString::to_string).collect(),
        remove: names(&wanted.unlisted),
        generation: wanted.generation.clone(),
        nginx: Some(wanted.nginx()),
    }
}

#[async_trait]
impl Gateway for Kong {
    fn old_workers(&self) -> u32 {
        let count = ProcessTree::of(self.prefix()).map_or(0, |tree| tree.draining().count());
        u32::try_from(count).unwrap_or(u32::MAX)
    }

    async fn observe(&self) -> KongObservation {
        let seen = self.observed().await;
        supervised::wait_if_stopping(self.prefix(), seen.trouble.is_some() || !seen.facts.ready).await;
        seen
    }

    async fn watch(&self) {
        self.watch_upgrades().await;
    }

    async fn proven(&self, wanted: &WantedPlugins) -> Result<(), Failure> {
        self.ask_version().await?;
        self.unless_stopping(self.proven_now(wanted).await).await
    }

    async fn preflight(&self, wanted: &WantedPlugins, how: Preflight) -> Result<(), Failure> {
        self.unless_stopping(self.tried(wanted, how, &[]).await).await
    }

    async fn preflight_upgrade(
        &self,
        wanted: &WantedPlugins,
        how: Preflight,
        plugins: &SecretFields,
    ) -> Result<(), Failure> {
        self.unless_stopping(self.tried_with_configs(wanted, how, plugins).await).await
    }

    async fn preflight_start(
        &self,
        wanted: &WantedPlugins,
        how: Preflight,
        plugin: &PluginName,
    ) -> Result<(), Failure> {
        self.tried_for_start(wanted, plugin, how).await.map(drop)
    }

    async fn arrange_start(&self, wanted: &WantedPlugins, plugin: &PluginName) -> Result<(), Failure> {
        self.arrange_plugin(wanted, plugin).await
    }

    async fn enact(
        &self,
        wanted: &WantedPlugins,
        before: &WantedPlugins,
        progress: Progress<'_>,
    ) -> Result<(), EnactError> {
        let _one = self.changing.lock().await;
        self.ask_version().await.map_err(EnactError::Refused)?;
        self.unless_stopping(self.enact_now(wanted, before, progress).await).await
    }

    fn give_up_proof(&self) {
        self.proof_given_up.notify_waiters();
    }

    async fn roll_back(&self, before: &WantedPlugins, progress: Progress<'_>) -> Result<(), Failure> {
        let _one = self.changing.lock().await;
        self.ask_version().await?;
        self.roll_back_now(before, progress).await
    }

    async fn scan(&self, plugin: &PluginName) -> Result<Vec<Entity>, Failure> {
        self.ask_version().await?;
        match self.declared(&self.armed()?)? {
            Some(declared) => Ok(declared.of(plugin.as_str())),
            None => self.entities_api()?.entities(plugin).await,
        }
    }

    async fn configuration(&self, needs: &Needs) -> Result<Configuration, Failure> {
        self.ask_version().await?;
        let declarative = self.armed()?.database() == "off";
        Ok(Configuration { declarative, ..self.entities_api()?.configuration(needs).await? })
    }

    async fn declare(&self, edit: &Edit, differs: bool) -> Result<BTreeMap<String, Failure>, Failure> {
        let _one = self.changing.lock().await;
        self.declare_all(edit, differs).await
    }

    async fn can_declare(&self, edit: &Edit) -> Result<(), Failure> {
        self.checked_edit(edit, true).await.map(drop)
    }

    async fn remember_planes(&self) -> Result<(), Failure> {
        self.record_planes().await
    }

    async fn late_planes(&self) -> Result<Vec<LatePlane>, Failure> {
        self.planes_behind().await
    }

    async fn configuration_digest(&self) -> Result<u64, Failure> {
        let entities = self.entities_api()?.configuration_digest().await?;
        if self.armed()?.database() != "off" {
            return Ok(entities);
        }
        let mut hasher = DefaultHasher::new();
        std::fs::read(self.declarative_file()?).unwrap_or_default().hash(&mut hasher);
        Ok(entities.wrapping_add(hasher.finish()))
    }

    async fn validate(&self, body: &serde_json::Value) -> Result<BTreeMap<String, String>, Failure> {
        self.entities_api()?.validate(body).await
    }

    fn declared_in(&self) -> Option<String> {
        let armed = self.armed().ok().filter(|armed| armed.database() == "off")?;
        let declared = self.declared(&armed).ok().flatten();
        Some(declared.map_or_else(|| POSTED.to_owned(), |declared| declared.place))
    }

    async fn may_detach(&self, plugin: &PluginName, entities: &[Entity]) -> Result<Vec<LatePlane>, Failure> {
        self.check_detach(plugin, entities).await
    }

    async fn name_of(&self, workspace: &str, kind: &str, id: &str) -> Result<Option<String>, Failure> {
        self.entities_api()?.name_of(workspace, kind, id).await
    }

    async fn finish_migrations(&self) -> Result<(), Failure> {
        // The request does not hold for what a change in progress brings. The leader repeats it.
        let Ok(_one) = self.changing.try_lock() else { return Ok(()) };
        self.finish_now().await
    }

    async fn delete_entity(&self, id: &str) -> Result<(), Failure> {
        self.ask_version().await?;
        self.entities_api()?.delete(id).await
    }

    async fn read_gauges(&self, pace: Pace) {
        self.read_gauges_now(pace).await;
    }

    fn traffic(&self) -> Option<TrafficSample> {
        self.sampled()
    }

    async fn probe(&self, probe: &Probe) -> Option<Result<(), String>> {
        Some(self.unless_stopping(self.probed(probe).await?).await)
    }

    async fn put_entity(&self, entity: &Entity) -> Result<(), Failure> {
        self.ask_version().await?;
        self.entities_api()?.put(entity).await
    }
}
