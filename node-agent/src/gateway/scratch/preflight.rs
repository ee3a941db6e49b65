//! Test-loads a list of plugins in a scratch prefix, with the node's own Kong and settings. The running Kong does not
//! change.
//!
//! `kong config parse` loads every handler and schema in about a second, but is wrong in both directions: it accepts
//! what the real init rejects (timers, sockets) and rejects what init accepts (`kong.db`, `ngx.sleep`). For a missing
//! plugin, its message is useless. When it rejects a list, a Kong is started for a moment, and that result counts.
//! The same goes for a node with `stream_listen`: only a started Kong loads plugins in the stream subsystem too.
//!
//! Where a Kong is started anyway, the command runs only for what that Kong cannot tell: a declarative file, or a failed start.
//!
//! The same two steps check the configurations of a plugin that is upgraded.
//!
//! Without memory or a licence for a second Kong, `kong config parse` is the only check, and the result says so.

mod existing_configs;
mod parse;
mod settings;

use std::path::Path;
use std::time::Duration;

pub use existing_configs::{ExistingConfigs, HiddenFields};
use futures_util::future::try_join_all;
use kctl_conf_editor::dialect::{Dialect, PreflightSupport, ReloadMethod};
use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;

use super::inheritance::Inherited;
use super::secret::Secret;
use super::{Scratch, free_ports, isolation, memory};
use crate::gateway::admin_api::AdminApi;
use crate::gateway::admin_api::listen::Endpoint;
use crate::gateway::conf::effective::Environment;
use crate::gateway::conf::nginx_conf;
use crate::gateway::entities::schemas::SchemaStore;
use crate::gateway::installation::cli::{Cli, CommandOutput, Template};
use crate::gateway::logs::error_log::{ErrorLog, LoggedError};
use crate::gateway::logs::kong_messages::{self, quote};
use crate::gateway::process::ProcessTree;
use crate::gateway::{Preflight, WantedPlugins};
use parse::Parsed;
use settings::Settings;

const POLL: Duration = Duration::from_millis(10);
/// A port that was free may be taken a moment later.
const BOOT_TRIES: usize = 3;

/// Bytes that a scratch Kong and the command that starts it take at their peak.
pub const MEMORY: u64 = 160 << 20;

/// How far a list that passed was checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Checked {
    /// As the trial asked.
    Fully,
    /// By `kong config parse`, although the trial asked for a started Kong.
    ByParsing(Failure),
}

impl Checked {
    /// What was left out, and why.
    pub fn gap(self) -> Option<Failure> {
        match self {
            Self::Fully => None,
            Self::ByParsing(gap) => Some(gap),
        }
    }
}

/// Whether the test itself failed, which says nothing about the plugins.
pub fn is_inconclusive(code: &Code) -> bool {
    matches!(
        code,
        Code::NO_PREFLIGHT
            | Code::SCRATCH_UNLICENSED
            | Code::SCRATCH_FAILED
            | Code::DISK_FULL
            | Code::WRONG_USER
            | Code::CONF_UNREADABLE
            | Code::EFFECTIVE_CONFIG_DIFFERS
            | Code::KONG_HANGS
            | Code::ADMIN_API_UNREACHABLE
    )
}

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
    /// Bytes that must be free to start a Kong; see [`MEMORY`].
    pub memory: u64,
    pub dialect: Dialect,
    /// Working directory of the node's Kong.
    pub directory: &'a Path,
    /// The declarative configuration of a node without a database.
    pub declared: Option<&'a Path>,
    /// The text that this file gets before the reload, if it changes.
    pub refitted: Option<&'a str>,
    /// Where a started Kong leaves the schemas of these releases, which it loads.
    pub learns: Option<(&'a SchemaStore, &'a WantedPlugins)>,
    /// Configurations of the plugins that are being upgraded, to check against their new schemas.
    pub stored: &'a [ExistingConfigs],
}

impl Trial<'_> {
    /// Loads the list of `edited`. If that fails, checks whether the list of `present` fails as well.
    ///
    /// # Errors
    /// `NODE_ALREADY_BROKEN`, and those of [`Self::load`].
    pub async fn judge(&self, edited: &[u8], present: &[u8]) -> Result<Checked, Failure> {
        let refused = match self.load(edited).await {
            Ok(checked) => return Ok(checked),
            Err(refused) => refused,
        };
        // With these codes, only the configurations do not fit.
        let list_loads = matches!(
            refused.code,
            Code::CONFIG_BREAKS | Code::DECLARATIVE_CONFIG_INVALID
        );
        if list_loads || is_inconclusive(&refused.code) {
            return Err(refused);
        }
        if edited != present
            && let Some(before) = self.rejection(present).await
        {
            let message = format!(
                "the node's present plugins do not load either: {}",
                before.message
            );
            return Err(Failure::new(Code::NODE_ALREADY_BROKEN, message));
        }
        Err(refused)
    }

    /// Kong's error, if it is certain that the list of `conf` does not load.
    pub async fn rejection(&self, conf: &[u8]) -> Option<Failure> {
        // `conf` is the present list, so nothing of the new releases applies to it.
        let present = Self {
            refitted: None,
            learns: None,
            dialect: self.dialect.clone(),
            ..*self
        };
        present
            .load(conf)
            .await
            .err()
            .filter(|failure| !is_inconclusive(&failure.code))
    }

    /// Loads the list of `conf`, the text of a kong.conf.
    ///
    /// # Errors
    /// Kong's message, with a code that names the cause, or a code that [`is_inconclusive`].
    pub async fn load(&self, conf: &[u8]) -> Result<Checked, Failure> {
        let settings = Settings::of(self, conf)?;
        if self.dialect.trials == PreflightSupport::BootOnDatabase {
            return self.boot(&settings).await.map(|()| Checked::Fully);
        }

        let must_boot = self.how == Preflight::Boot || self.must_start || settings.streams;
        let room = memory::room();
        let parsing = async { self.parse(&settings.to_parse()).await };
        let (parsed, booted) = match self.declared {
            None if must_boot && room > self.memory => match self.boot(&settings).await {
                Ok(()) => return Ok(Checked::Fully),
                Err(failure) if self.how == Preflight::Boot && !lacks_licence(&failure) => {
                    return Err(settings.explain(failure));
                }
                failed => (parsing.await?, Some(failed)),
            },
            Some(_) if must_boot && room / 2 > self.memory => {
                let (parsed, booted) = tokio::join!(parsing, self.boot(&settings));
                (parsed?, Some(booted))
            }
            _ => (parsing.await?, None),
        };

        if let (Parsed::ConfigsFail(words), Some(file)) = (&parsed, self.declared) {
            if kong_messages::is_about_licence(words) {
                return self.without_boot(&settings, parsed, unlicensed()).await;
            }
            let message = format!("Kong rejects {}: {words}", file.display());
            return Err(Failure::new(Code::DECLARATIVE_CONFIG_INVALID, message));
        }
        if parsed == Parsed::Passed && !must_boot {
            return Ok(Checked::Fully);
        }

        let booted = match booted {
            Some(booted) => booted,
            None if memory::room() > self.memory => self.boot(&settings).await,
            None => {
                return self
                    .without_boot(&settings, parsed, self.lack_of_memory())
                    .await;
            }
        };
        let boot_decides = matches!(parsed, Parsed::ListFails(_)) || self.how == Preflight::Boot;
        match booted {
            Ok(()) => Ok(Checked::Fully),
            // Kong has started. `parse` is the choice for plugins whose `init_worker` needs the real node.
            Err(failure) if failure.code == Code::INIT_WORKER_FAILED && !boot_decides => {
                Ok(Checked::Fully)
            }
            Err(failure) if lacks_licence(&failure) => {
                self.without_boot(&settings, parsed, unlicensed()).await
            }
            Err(failure) => Err(settings.explain(failure)),
        }
    }

    fn lack_of_memory(&self) -> Failure {
        let why = format!(
            "the memory limit leaves less than {} MiB for a scratch Kong, or for the new workers of a reload",
            self.memory >> 20
        );
        Failure::new(Code::NO_PREFLIGHT, why)
    }

    /// Kong's command line without the node's variables. A scratch Kong gets only inherited variables.
    fn bare_cli(&self) -> Cli {
        Cli {
            variables: Environment::new(),
            ..self.cli.clone()
        }
    }

    async fn boot(&self, settings: &Settings) -> Result<(), Failure> {
        let mut tries = 0;
        loop {
            tries += 1;
            let scratch = Scratch::for_nginx(self.prefix, self.cli)?;
            let verdict = self.boot_in(&scratch, settings).await;
            scratch.stop().await;
            match verdict {
                Err(failure)
                    if failure.message.contains("Address already in use") && tries < BOOT_TRIES => {
                }
                verdict => return verdict,
            }
        }
    }

    async fn boot_in(&self, scratch: &Scratch, settings: &Settings) -> Result<(), Failure> {
        let prefix = scratch.prefix();
        let ports @ [admin, _, _, _] = free_ports()?;
        let secret = Secret::generate();
        self.start(scratch, settings, ports, &secret).await?;

        let api = AdminApi::new(Endpoint::plain(([127, 0, 0, 1], admin).into()), self.limit)
            .with_secret(secret);
        let asked = self.ask(&api, &prefix).await;
        let findings = ErrorLog::from_start(&prefix.join("logs/error.log")).poll();
        if asked.is_ok()
            && let Some((schemas, plugins)) = self.learns
        {
            schemas.learn(&api, plugins).await;
        }
        let checks = self.stored.iter().filter(|_| asked.is_ok());
        let fits = try_join_all(checks.map(|stored| stored.check(&api)))
            .await
            .map(drop);

        // A failed `init_worker` may be tolerated, so it must not hide a rejected configuration.
        match (fits, crippled(&findings)) {
            (Err(failure), _) if failure.code == Code::CONFIG_BREAKS => return Err(failure),
            (_, Some(failure)) | (Err(failure), None) => return Err(failure),
            (Ok(()), None) => {}
        }
        asked.map_err(|failure| match findings.iter().find_map(runtime) {
            Some(words) if failure.code != Code::KONG_HANGS => {
                Failure::new(Code::ADMIN_API_BROKEN, quote(&words))
            }
            _ => failure,
        })
    }

    /// Starts the scratch Kong. It listens only on `ports`; the first is that of its Admin API.
    async fn start(
        &self,
        scratch: &Scratch,
        settings: &Settings,
        ports: [u16; 4],
        secret: &Secret,
    ) -> Result<(), Failure> {
        let addresses = ports.map(|port| format!("127.0.0.1:{port}"));
        let mut inherited = settings.to_start(&addresses);
        for server in ["admin", "status", "proxy"]
            .into_iter()
            .filter(|_| self.dialect.injects())
        {
            let (key, value) = secret.setting(server);
            inherited.set(&key, value);
        }
        let Inherited { conf, environment } = inherited;
        let file = scratch.write("kong.conf", &conf)?;
        let prefix = scratch.prefix();
        let file = file.to_string_lossy();
        let there = prefix.to_string_lossy();
        let args = |verb| [verb, "-c", &*file, "-p", &*there];

        let mut cli = self.bare_cli();
        let mut workers_user = settings.workers_user.clone();
        let lacks_secret = !self.dialect.injects() && self.dialect.takes == ReloadMethod::Reload;
        if cli.template.is_some() || settings.nginx_reaches_out || lacks_secret {
            let dialect = &self.dialect;
            let isolate = || {
                let read = || Ok(isolation::isolated(&prefix, &addresses, secret, dialect));
                scratch
                    .rights
                    .act(read)
                    .map_err(|error| super::failed(&error))
            };
            succeeded(&cli.run(&args("prepare"), &environment, self.limit).await?)?;
            let mut text = isolate()?;
            if !text.contains(&addresses[0]) {
                // A template that ignores `admin_listen` would leave nothing to ask.
                cli.template = None;
                succeeded(&cli.run(&args("prepare"), &environment, self.limit).await?)?;
                text = isolate()?;
            }
            let user = nginx_conf::parse(&text)
                .into_iter()
                .find(|found| found.name == "user" && found.context.is_empty());
            workers_user = Some(user.map_or_else(|| "nobody".into(), |user| user.args.join(" ")));
            // Kong must not take the rendered text for a template again.
            let whole = scratch.write("isolated.conf", text.as_bytes())?;
            let path = scratch.write(
                "isolated.template",
                format!("include '{}';\n", whole.display()).as_bytes(),
            )?;
            cli.template = Some(Template {
                path,
                prefix: prefix.clone(),
            });
        }

        scratch.admit_workers(&cli, workers_user.as_deref())?;
        succeeded(&cli.run(&args("start"), &environment, self.limit).await?)
    }

    /// Waits for the Admin API's first answer.
    #[expect(clippy::disallowed_methods, reason = "it reads the clock")]
    async fn ask(&self, api: &AdminApi, prefix: &Path) -> Result<(), Failure> {
        let deadline = tokio::time::Instant::now() + self.limit;
        loop {
            match api.root().await {
                Ok(_) => return Ok(()),
                Err(failure) if failure.code == Code::ADMIN_API_REFUSED => return Ok(()),
                Err(failure) if failure.code != Code::ADMIN_API_UNREACHABLE => return Err(failure),
                Err(_) if ProcessTree::of(prefix).is_none() => {
                    let message = "Kong exited without a message while it loaded this list; a plugin may call os.exit";
                    return Err(Failure::new(Code::PREFLIGHT_FAILED, message));
                }
                Err(_) if tokio::time::Instant::now() > deadline => {
                    let message = format!(
                        "the scratch Kong did not answer within {:?} and was stopped",
                        self.limit
                    );
                    return Err(Failure::new(Code::KONG_HANGS, message));
                }
                Err(_) => tokio::time::sleep(POLL).await,
            }
        }
    }
}

fn unlicensed() -> Failure {
    Failure::new(
        Code::SCRATCH_UNLICENSED,
        "a scratch Kong lacks the licence of Kong Enterprise",
    )
}

fn lacks_licence(failure: &Failure) -> bool {
    failure.code != Code::CONFIG_BREAKS && kong_messages::is_about_licence(&failure.message)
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
        LoggedError::InitFailed(words) => Some(Failure::new(
            kong_messages::load_failure_code(words, Code::RELOAD_NOT_TAKEN),
            quote(words),
        )),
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
        LoggedError::Runtime(words) if !words.contains("loop or previous error") => {
            Some(words.clone())
        }
        _ => None,
    }
}
