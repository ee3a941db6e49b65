//! Test-loads a list of plugins in a scratch prefix, with the node's own Kong and settings. The running Kong does not
//! change.
//!
//! `kong config parse` loads every handler and schema in about a second, but is wrong in both directions: it accepts
//! what the real init rejects (timers, sockets) and rejects what init accepts (`kong.db`, `ngx.sleep`). For a missing
//! plugin, its message is useless. When it rejects a list, a Kong is started for a moment, and that result counts.
//! The same goes for a node with `stream_listen`: only a started Kong loads plugins in the stream subsystem too.

mod existing_configs;

use std::path::Path;
use std::time::Duration;

use existing_configs::CONFIG_BREAKS;
pub use existing_configs::ExistingConfigs;
use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;

use super::Preflight;
use super::admin_api::AdminApi;
use super::cli::{Cli, CommandOutput, Template};
use super::conf::effective::Environment;
use super::conf::node_conf::NodeConf;
use super::dialect::{Dialect, PreflightSupport};
use super::error_log::{ErrorLog, LoggedError};
use super::isolation;
use super::kong_messages::{self, quote};
use super::listen::Endpoint;
use super::process::ProcessTree;
use super::resolve;
use super::scratch::{Scratch, free_ports};

const POLL: Duration = Duration::from_millis(10);
/// A port that was free may be taken a moment later.
const BOOT_TRIES: usize = 3;
pub const ALREADY_BROKEN: Code = Code::NODE_ALREADY_BROKEN;
const STREAM_LISTEN: &str = "KONG_STREAM_LISTEN";
pub const DECLARED_INVALID: Code = Code::DECLARATIVE_CONFIG_INVALID;

/// What to load, and how.
#[derive(Debug)]
pub struct Trial<'a> {
    pub cli: &'a Cli,
    pub prefix: &'a Path,
    pub environment: &'a Environment,
    pub how: Preflight,
    /// Check that a Kong starts with the list, even if `how` does not ask for one.
    pub must_start: bool,
    pub limit: Duration,
    pub dialect: Dialect,
    /// Working directory of the node's Kong.
    pub directory: &'a Path,
    /// The declarative configuration of a node without a database.
    pub declared: Option<&'a Path>,
    /// Configurations of the plugin that is being upgraded. A started scratch Kong checks them against its schema.
    pub stored: Option<&'a ExistingConfigs>,
}

impl Trial<'_> {
    /// Loads the list of `edited`. If that fails, checks whether the list of `present` fails as well.
    ///
    /// # Errors
    /// `NODE_ALREADY_BROKEN`, and those of [`Self::load`].
    pub async fn judge(&self, edited: &[u8], present: &[u8]) -> Result<(), Failure> {
        let Err(refused) = self.load(edited).await else { return Ok(()) };
        // The list loads; only the configurations do not fit.
        if [CONFIG_BREAKS, DECLARED_INVALID].contains(&refused.code) {
            return Err(refused);
        }
        if edited != present
            && let Err(before) = self.load(present).await
        {
            let message = format!("the node's present plugins do not load either: {}", before.message);
            return Err(Failure::new(ALREADY_BROKEN, message));
        }
        Err(refused)
    }

    /// Loads the list of `conf`, the text of a kong.conf.
    ///
    /// # Errors
    /// Kong's message, with a code that names the cause.
    pub async fn load(&self, conf: &[u8]) -> Result<(), Failure> {
        let environment = resolve::spelled_out(self.environment, conf, self.dialect.grammar, self.directory);
        if self.dialect.trials == PreflightSupport::BootOnDatabase {
            return self.boot(conf, &environment).await;
        }
        let mut parsed = self.parse(conf, &environment, self.declared).await?;
        if let (Err(words), Some(file)) = (&parsed, self.declared) {
            let without = self.parse(conf, &environment, None).await?;
            if without.is_ok() {
                let message = format!("Kong rejects {}: {words}", file.display());
                return Err(Failure::new(DECLARED_INVALID, message));
            }
            parsed = without;
        }
        if parsed.is_err() || self.how == Preflight::Boot {
            return self.boot(conf, &environment).await;
        }
        if !self.must_start && !self.streams(conf) {
            return Ok(());
        }
        match self.boot(conf, &environment).await {
            // Kong has started. `parse` is the choice for plugins whose `init_worker` needs the real node.
            Err(failure) if failure.code == Code::INIT_WORKER_FAILED => Ok(()),
            verdict => verdict,
        }
    }

    /// The node's settings from the file `conf` and from its environment, named as variables.
    fn settings(&self, conf: &[u8]) -> Environment {
        let written =
            NodeConf::parse(conf, self.dialect.grammar).map(|conf| conf.to_map()).unwrap_or_default();
        let written = written.into_iter().map(|(key, value)| (format!("KONG_{}", key.to_uppercase()), value));
        written.chain(self.environment.clone()).collect()
    }

    fn streams(&self, conf: &[u8]) -> bool {
        self.settings(conf).get(STREAM_LISTEN).is_some_and(|value| !matches!(value.as_str(), "" | "off"))
    }

    /// Whether nginx gets configuration from the node's owner that may have servers of its own.
    fn is_customized(&self, conf: &[u8]) -> bool {
        let includes = |key: &String| key.starts_with("KONG_NGINX_") && key.ends_with("_INCLUDE");
        self.cli.template.is_some() || self.settings(conf).keys().any(includes)
    }

    /// Has Kong read a declarative configuration with this conf, an empty one if there is no `declared`. The outer error means
    /// that the test could not run.
    async fn parse(
        &self,
        conf: &[u8],
        environment: &Environment,
        declared: Option<&Path>,
    ) -> Result<Result<(), String>, Failure> {
        let scratch = Scratch::new(self.prefix, self.cli.user)?;
        let conf = scratch.write("kong.conf", conf)?;
        let empty = format!("_format_version: \"{}\"\n", self.dialect.format_version);
        let empty = scratch.write("empty.yml", empty.as_bytes())?;
        let file = declared.map_or(empty, Path::to_owned);
        let prefix = scratch.prefix();
        let mut environment = environment.clone();
        environment.extend(isolated());
        let args = [
            "config",
            "parse",
            &*file.to_string_lossy(),
            "-c",
            &*conf.to_string_lossy(),
            "-p",
            &*prefix.to_string_lossy(),
        ];
        let ended = self.cli.run(&args, &environment, self.limit).await?;
        // A plugin that calls `os.exit(0)` ends the command before it prints its result.
        let loaded = ended.succeeded() && ended.stdout.contains("parse successful");
        Ok(if loaded { Ok(()) } else { Err(ended.quoted()) })
    }

    async fn boot(&self, conf: &[u8], environment: &Environment) -> Result<(), Failure> {
        let mut tries = 0;
        loop {
            tries += 1;
            let scratch = Scratch::for_nginx(self.prefix, self.cli)?;
            let verdict = self.boot_in(&scratch, conf, environment).await;
            scratch.stop().await;
            match verdict {
                Err(failure) if failure.message.contains("Address already in use") && tries < BOOT_TRIES => {}
                verdict => return verdict,
            }
        }
    }

    async fn boot_in(
        &self,
        scratch: &Scratch,
        conf: &[u8],
        environment: &Environment,
    ) -> Result<(), Failure> {
        let prefix = scratch.prefix();
        let ports @ [admin, status, proxy, stream] = free_ports()?;
        let mut environment = environment.clone();
        if self.dialect.trials == PreflightSupport::BootOnDatabase {
            environment.extend(beside(proxy));
        } else {
            environment.extend(isolated());
        }
        environment.extend(alone(admin, status, &self.dialect));
        if self.streams(conf) {
            environment.insert(STREAM_LISTEN.into(), format!("127.0.0.1:{stream}"));
        }

        self.start(scratch, conf, &environment, ports).await?;

        let api = AdminApi::new(Endpoint::plain(([127, 0, 0, 1], admin).into()), self.limit);
        let asked = self.ask(&api, &prefix).await;
        let mut log = ErrorLog::from_start(&[prefix.join("logs/error.log")]);
        let findings = log.poll();
        if let Some(failure) = crippled(&findings) {
            return Err(failure);
        }
        if let Some(stored) = self.stored.filter(|_| asked.is_ok()) {
            stored.check(&api).await?;
        }
        asked.map_err(|failure| match findings.iter().find_map(runtime) {
            Some(words) => Failure::new(Code::ADMIN_API_BROKEN, quote(&words)),
            None => failure,
        })
    }

    /// Starts the scratch Kong. It listens only on `ports`; the first is that of its Admin API.
    async fn start(
        &self,
        scratch: &Scratch,
        conf: &[u8],
        environment: &Environment,
        ports: [u16; 4],
    ) -> Result<(), Failure> {
        let (file, prefix) = (scratch.write("kong.conf", conf)?, scratch.prefix());
        let (file, there) = (file.to_string_lossy(), prefix.to_string_lossy());
        let args = |verb| [verb, "-c", &*file, "-p", &*there];

        let mut cli = self.cli.clone();
        if self.is_customized(conf) {
            succeeded(&cli.run(&args("prepare"), environment, self.limit).await?)?;
            let addresses = ports.map(|port| format!("127.0.0.1:{port}"));
            let text = isolation::isolated(&prefix, &addresses);
            // Kong must not take the rendered text for a template again.
            let whole = scratch.write("isolated.conf", text.as_bytes())?;
            let path =
                scratch.write("isolated.template", format!("include '{}';\n", whole.display()).as_bytes())?;
            // A template that ignores `admin_listen` would leave nothing to ask.
            cli.template = text.contains(&addresses[0]).then(|| Template { path, prefix: prefix.clone() });
        }

        succeeded(&cli.run(&args("start"), environment, self.limit).await?)
    }

    /// Waits for the Admin API's first answer.
    async fn ask(&self, api: &AdminApi, prefix: &Path) -> Result<(), Failure> {
        let deadline = tokio::time::Instant::now() + self.limit;
        loop {
            match api.root().await {
                Ok(_) => return Ok(()),
                Err(failure) if failure.code == Code::ADMIN_API_REFUSED => return Ok(()),
                Err(failure) if failure.code != Code::ADMIN_API_UNREACHABLE => return Err(failure),
                Err(_) if ProcessTree::of(prefix).is_none() => {
                    let message =
                        "Kong exited without a message while it loaded this list; a plugin may call os.exit";
                    return Err(Failure::new(Code::PREFLIGHT_FAILED, message));
                }
                Err(failure) if tokio::time::Instant::now() > deadline => return Err(failure),
                Err(_) => tokio::time::sleep(POLL).await,
            }
        }
    }
}

fn succeeded(ended: &CommandOutput) -> Result<(), Failure> {
    if ended.succeeded() {
        return Ok(());
    }
    Err(Failure::new(
        kong_messages::load_failure_code(&ended.words(), Code::PREFLIGHT_FAILED),
        ended.quoted(),
    ))
}

/// The first error of a worker that failed to initialize, or of a master that rejected its configuration.
pub fn crippled(findings: &[LoggedError]) -> Option<Failure> {
    findings.iter().find_map(|finding| match finding {
        LoggedError::InitFailed(words) => {
            Some(Failure::new(kong_messages::load_failure_code(words, Code::RELOAD_NOT_TAKEN), quote(words)))
        }
        LoggedError::Emergency(words) => Some(Failure::new(Code::RELOAD_NOT_TAKEN, quote(words))),
        LoggedError::WorkerInit(words) | LoggedError::Unsafe(words) => {
            let code = if words.contains("is in use but not enabled") {
                Code::IN_USE_NOT_ENABLED
            } else {
                Code::INIT_WORKER_FAILED
            };
            Some(Failure::new(code, quote(words)))
        }
        LoggedError::Runtime(_) => None,
    })
}

/// The cause when the Admin API answers 500. Later requests log only that loading failed before; those lines are
/// skipped.
pub fn runtime(finding: &LoggedError) -> Option<String> {
    match finding {
        LoggedError::Runtime(words) if !words.contains("loop or previous error") => Some(words.clone()),
        _ => None,
    }
}

/// Settings that keep a scratch Kong away from the database and files of the real one.
fn isolated() -> Environment {
    settings(&[
        ("DATABASE", "off"),
        ("ROLE", "traditional"),
        // Only data planes may have labels.
        ("CLUSTER_DP_LABELS", ""),
        ("DECLARATIVE_CONFIG", ""),
        ("DECLARATIVE_CONFIG_STRING", ""),
        ("LMDB_ENVIRONMENT_PATH", "dbless.lmdb"),
        ("ANONYMOUS_REPORTS", "off"),
    ])
}

/// Settings that keep a started scratch Kong small, and away from the ports and logs of the real one.
fn alone(admin: u16, status: u16, dialect: &Dialect) -> Environment {
    let mut environment = settings(&[
        ("STREAM_LISTEN", "off"),
        ("ADMIN_GUI_LISTEN", "off"),
        ("NGINX_WORKER_PROCESSES", "1"),
        ("NGINX_MAIN_WORKER_PROCESSES", "1"),
        ("NGINX_DAEMON", "on"),
        ("NGINX_MAIN_DAEMON", "on"),
        ("LOG_LEVEL", "notice"),
        ("PROXY_ACCESS_LOG", "off"),
        ("ADMIN_ACCESS_LOG", "off"),
        ("STATUS_ACCESS_LOG", "off"),
        ("PROXY_STREAM_ACCESS_LOG", "off"),
        ("PROXY_STREAM_ERROR_LOG", "logs/error.log"),
        ("PROXY_ERROR_LOG", "logs/error.log"),
        ("ADMIN_ERROR_LOG", "logs/error.log"),
        ("STATUS_ERROR_LOG", "logs/error.log"),
    ]);
    if dialect.trials != PreflightSupport::BootOnDatabase {
        environment.insert("KONG_PROXY_LISTEN".into(), "off".into());
    }
    environment.insert("KONG_ADMIN_LISTEN".into(), format!("127.0.0.1:{admin}"));
    environment.insert("KONG_STATUS_LISTEN".into(), format!("127.0.0.1:{status}"));
    environment
}

/// Settings for a scratch Kong of a version that needs its database and a port for requests.
fn beside(proxy: u16) -> Environment {
    let mut environment = settings(&[("ANONYMOUS_REPORTS", "off"), ("SSL", "off"), ("ADMIN_SSL", "off")]);
    environment.insert("KONG_PROXY_LISTEN".into(), format!("127.0.0.1:{proxy}"));
    environment
}

fn settings(pairs: &[(&str, &str)]) -> Environment {
    pairs.iter().map(|(key, value)| (format!("KONG_{key}"), (*value).to_owned())).collect()
}
