//! Starts the Kong of a rehearsal.
//!
//! 1. Create the seal, which denies Kong the network and counts its attempts.
//! 2. Write the declarative file, and the observer: a Lua module that traces the calls of plugins.
//! 3. Start the stubs for upstreams and services, and the servers of plugins in Go.
//! 4. Start Kong, and wait until the observer answers.
//!
//! This Kong cannot load a plugin that has neither Lua files nor a server that kctl starts. Such
//! plugins (`unserved_plugins`) are left out, with their configurations.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kctl_host::rights::Rights;
use kctl_host::seal::Seal;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use kctl_rehearsal::run::{Call, ClientResponse, MissingPart, PluginPhase};
use kctl_rehearsal::stubs::ServiceAnswer;
use serde_json::Value;

use super::{POLL_INTERVAL, RELOAD_MARK, RehearsalKong, Worker};
use crate::conf::inheritance::ScratchConfig;
use crate::logs::error_log::ErrorLog;
use crate::logs::load_errors::find_scratch_init_failure;
use crate::process::plugin_servers::PluginServer;
use crate::scratch::kong::ScratchKong;
use crate::scratch::listeners::{Entrance, PROXY_SOCKET};
use crate::scratch::rehearsal::go_server::GoServer;
use crate::scratch::rehearsal::observer::{Observer, ObserverSetup};
use crate::scratch::rehearsal::stub::{Stub, StubRole};
use crate::scratch::rehearsal::{Confinement, Rehearser, Setup, StartError};
use crate::scratch::settings::Settings;
use crate::scratch::{Scratch, scratch_failure};

/// The directory for the sockets of plugin servers, and for temporary files.
const WORKERS_DIR: &str = "w";
const UPSTREAM_SOCKET: &str = "upstream";
const SERVICE_SOCKET: &str = "service";
/// A file that grows whenever the seal denies Kong the network.
const REFUSALS_FILE: &str = "refusals";
/// nginx logs a crash only after the connections of its worker have broken.
const CRASH_LOG_LIMIT: Duration = Duration::from_millis(500);

impl RehearsalKong {
    pub async fn start(rehearser: &Rehearser<'_>, setup: &Setup) -> Result<Self, StartError> {
        let scratch = Scratch::for_nginx(rehearser.launcher.prefix, rehearser.launcher.cli)?;
        let refusals = scratch.write(REFUSALS_FILE, b"")?;
        let seal = match rehearser.confinement {
            Confinement::Sealed => Some(create_seal(&scratch, &refusals)?),
            Confinement::Open => None,
        };

        let launch = Launch {
            rehearser,
            setup,
            scratch,
            seal: seal.clone(),
        };
        match launch.run().await {
            Ok(kong) => Ok(kong),
            // With the network, the start might have succeeded.
            Err(_) if was_denied_network(seal.as_deref()) => {
                Err(StartError::Needs(MissingPart::Network))
            }
            Err(failure) => Err(StartError::Failed(failure)),
        }
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "no other user can replace the file"
)]
fn create_seal(scratch: &Scratch, refusals: &Path) -> Result<Arc<Seal>, StartError> {
    File::options()
        .append(true)
        .open(refusals)
        .and_then(|refusals| Seal::new(scratch.directory.path(), refusals))
        .map(Arc::new)
        .map_err(|error| StartError::Unsealed(error.to_string()))
}

struct Launch<'a> {
    rehearser: &'a Rehearser<'a>,
    setup: &'a Setup,
    scratch: Scratch,
    seal: Option<Arc<Seal>>,
}

impl Launch<'_> {
    async fn run(self) -> Result<RehearsalKong, Failure> {
        let launcher = &self.rehearser.launcher;
        let mut settings = Settings::new(launcher, &self.setup.conf)?;
        if self.seal.is_some() {
            // A sealed Kong has no network, and so verifies no certificate.
            settings = settings.without_system_authorities();
        }
        let unserved_plugins = settings
            .find_unserved_plugins(self.setup.plugins_in_use.as_ref(), &self.server_settings());
        let config = self.write_files(&settings, &unserved_plugins)?;
        let mut kong = ScratchKong::new(launcher, &self.scratch, config, Entrance::ProxySocket)?;
        let workers_rights = kong.prepare(&settings).await?;

        let directory = &self.scratch.directory;
        directory
            .create_subdirectory_for(WORKERS_DIR, &workers_rights)
            .map_err(scratch_failure)?;
        let upstream = Stub::listen(&self.path(UPSTREAM_SOCKET), StubRole::Upstream)
            .map_err(scratch_failure)?;
        let service =
            Stub::listen(&self.path(SERVICE_SOCKET), StubRole::Service).map_err(scratch_failure)?;
        let servers = self.start_go_servers(&workers_rights).await?;
        kong.start(self.seal.clone()).await?;

        let observer = Observer::connect(&self.scratch.prefix().join(PROXY_SOCKET))
            .map_err(|error| Failure::new(Code::SCRATCH_FAILED, error.to_string()))?;
        let worker = self.wait_for_worker(&observer, &kong).await?;
        let error_log = self.scratch.rights.open(&kong.error_log());
        Ok(RehearsalKong {
            observer,
            instructions: None,
            upstream,
            service,
            service_answer: ServiceAnswer::default(),
            service_generation: 0,
            server_needs: servers.iter().filter_map(find_network_attempt).collect(),
            servers,
            error_log: error_log.map_err(scratch_failure)?,
            worker,
            is_responsive: true,
            unserved_plugins: BTreeSet::from_iter(unserved_plugins),
            scratch: self.scratch,
            seal: self.seal,
        })
    }

    async fn start_go_servers(&self, user: &Rights) -> Result<Vec<GoServer>, Failure> {
        let directory = self.path(WORKERS_DIR);
        let mut servers = Vec::new();
        for plugin in &self.setup.go_plugins {
            servers.push(GoServer::start(plugin, user, &directory, self.seal.as_deref()).await?);
        }
        Ok(servers)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.scratch.directory.path().join(name)
    }

    fn server_settings(&self) -> Vec<PluginServer> {
        let version = self.rehearser.launcher.dialect.version;
        let go_plugins = self.setup.go_plugins.iter();
        go_plugins
            .map(|plugin| plugin.settings(&self.path(WORKERS_DIR), version))
            .collect()
    }

    /// The tested plugins whose executed lines are recorded. Recording is slow, so this leaves out
    /// Kong's bundled plugins, unless a release replaces their modules.
    fn list_measured_plugins(&self) -> BTreeSet<String> {
        let dialect = &self.rehearser.launcher.dialect;
        self.setup
            .tested
            .iter()
            .filter(|(plugin, modules)| !modules.is_empty() || !dialect.bundles(plugin.as_str()))
            .map(|(plugin, _)| plugin.to_string())
            .collect()
    }

    /// Writes the observer and the declarative file, and returns the settings that load them.
    fn write_files(
        &self,
        settings: &Settings,
        unserved_plugins: &[String],
    ) -> Result<ScratchConfig, Failure> {
        let observer = ObserverSetup {
            ruleset: self.seal.as_deref().map(Seal::ruleset),
            directory: self.scratch.directory.path(),
            node_prefix: self.rehearser.launcher.prefix,
            node_directory: self.rehearser.launcher.working_dir,
            reload_mark: &self.path(RELOAD_MARK),
            refusals: &self.path(REFUSALS_FILE),
            upstream: &self.path(UPSTREAM_SOCKET),
            service: &self.path(SERVICE_SOCKET),
            temporary: &self.path(WORKERS_DIR),
            tested: &self.setup.tested,
            measured: &self.list_measured_plugins(),
            withheld_variables: &settings.withheld_variables,
        };
        // Under this name, nginx loads the observer in place of Kong's main module.
        self.scratch
            .write("kong.lua", observer.render().as_bytes())?;

        let servers = self.server_settings();
        let mut document = self.setup.document.clone();
        remove_plugin_entities(&mut document, unserved_plugins);
        let file = self
            .scratch
            .write("kong.json", document.to_string().as_bytes())?;

        let mut config = settings.for_rehearsal(
            &self.scratch.lua_path(),
            self.setup.plugins_in_use.as_ref(),
            &servers,
        );
        config.set("declarative_config", file.to_string_lossy());
        config.set("log_level", self.rehearser.log_level);
        Ok(config)
    }

    /// nginx listens already, so a single request waits until the worker is up.
    async fn wait_for_worker(
        &self,
        observer: &Observer,
        kong: &ScratchKong<'_>,
    ) -> Result<Worker, Failure> {
        let ask = async {
            let trace = observer.ask_after_start().await;
            // A crash may have broken the connection. Give `wait_for_crash` the time to see it.
            if matches!(trace, Err(ClientResponse::Broken)) {
                tokio::time::sleep(CRASH_LOG_LIMIT).await;
            }
            trace
        };
        let trace = tokio::select! {
            trace = ask => trace,
            () = wait_for_crash(kong.error_log()) => Err(ClientResponse::Crashed),
        };

        // If a plugin has thrown, the rehearsal goes on and reports that. Any other error during
        // the initialization means that Kong itself has failed to start.
        let mut calls = trace.iter().flat_map(|trace| &trace.calls);
        let has_plugin_thrown = calls.any(|call| call.error.is_some());
        if !has_plugin_thrown
            && let Some(failure) = find_scratch_init_failure(&kong.read_error_log())
        {
            return Err(failure);
        }

        let no_answer = || Failure::new(Code::PREFLIGHT_FAILED, "the scratch Kong does not answer");
        match trace {
            Ok(trace) => Ok(Worker::Answered { pid: trace.worker }),
            // The seal may be the cause. `RehearsalKong::start` then reports it.
            Err(_) if was_denied_network(self.seal.as_deref()) => Err(no_answer()),
            // Go on, so that the first request records the hang or the crash.
            Err(ClientResponse::TimedOut) => Ok(Worker::Silent),
            Err(ClientResponse::Crashed) => Ok(Worker::Crashed),
            Err(_) => Err(no_answer()),
        }
    }
}

/// nginx keeps replacing a worker that crashes at its start. To a client, that looks like a hang.
async fn wait_for_crash(error_log: PathBuf) {
    let mut log = ErrorLog::from_start(&error_log);
    while log.poll_crash().is_none() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Removes the configurations of `plugins` from a declarative file.
fn remove_plugin_entities(document: &mut Value, plugins: &[String]) {
    if let Some(Value::Array(entities)) = document.get_mut("plugins") {
        entities.retain(|entity| plugins.iter().all(|name| entity["name"] != *name));
    }
}

/// Whether a plugin has asked for the network, and the seal has refused.
fn was_denied_network(seal: Option<&Seal>) -> bool {
    seal.is_some_and(|seal| seal.count_refusals() > 0)
}

/// Reports that a Go server has asked for the network while it started; `None` if it has not. The
/// report is a [`Call`] in the phase `Load`, like those that the observer traces.
fn find_network_attempt(server: &GoServer) -> Option<Call> {
    server.has_asked_for_network().then(|| Call {
        plugin: server.plugin.to_string(),
        phase: PluginPhase::Load,
        needs: BTreeSet::from([MissingPart::Network]),
        ..Call::default()
    })
}
