//! The preflight: tests that a list of plugins loads, with the node's own Kong and settings, in a
//! temporary (*scratch*) prefix. It also tests that new releases accept their existing
//! configurations. The running Kong does not change.
//!
//! There are two checks:
//!
//! - The *parse check* (`parse.rs`) runs `kong config parse`, which loads every handler and schema
//!   in about a second. It can be wrong in both directions: it accepts what Kong's real init
//!   rejects (timers, sockets), and rejects what init accepts (`kong.db`, `ngx.sleep`). For a
//!   missing plugin, its message is useless. But only this check reads the declarative file.
//! - The *boot check* (`boot.rs`) starts a Kong for a moment. It is reliable, but needs memory and,
//!   with Kong Enterprise, a licence.
//!
//! This file decides which of them run, and combines their results:
//!
//! | Parse check | Boot check | Result |
//! |---|---|---|
//! | passed | not required | The list passes |
//! | rejected the declarative file | any | The list fails |
//! | any other | ran | The boot check decides |
//! | any other | lacks memory or a licence | The parse check decides, and the result says so |

mod boot;
mod existing_configs;
mod parse;
mod settings;

use std::path::Path;
use std::time::Duration;

use kctl_conf_editor::dialect::{Dialect, PreflightSupport};
use kctl_shared::codes::Code;
use kctl_shared::spec::{Failure, PreflightCheck};

pub use self::existing_configs::{ExistingConfigs, HiddenFields};
use self::parse::ParseOutcome;
use self::settings::Settings;
use super::memory;
use crate::gateway::conf::effective::Environment;
use crate::gateway::entities::schemas::SchemaStore;
use crate::gateway::installation::cli::Cli;
use crate::gateway::logs::kong_messages;
use crate::gateway::{Preflight, WantedPlugins};

const MIB: u64 = 1 << 20;

/// Bytes that a scratch Kong and the command that starts it take at their peak.
pub const SCRATCH_KONG_MEMORY: u64 = 160 * MIB;

/// How thoroughly a list that passed was checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checked {
    pub check: PreflightCheck,
    /// Says why a required boot check could not run.
    warning: Option<Failure>,
}

impl Checked {
    const BOOTED: Self = Self {
        check: PreflightCheck::Booted,
        warning: None,
    };
    const PARSED: Self = Self {
        check: PreflightCheck::Parsed,
        warning: None,
    };

    /// The warning about skipped checks, if there were any.
    pub fn into_warning(self) -> Option<Failure> {
        self.warning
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

/// Whether the plugins load, and only their configurations were rejected.
pub(crate) fn is_about_configs(code: &Code) -> bool {
    matches!(code, Code::CONFIG_BREAKS | Code::DECLARATIVE_CONFIG_INVALID)
}

/// The inputs of a preflight, apart from the kong.conf to test.
#[derive(Debug)]
pub struct PreflightRunner<'a> {
    pub cli: &'a Cli,
    /// The prefix of the node's Kong. Scratch prefixes are named after it.
    pub prefix: &'a Path,
    /// The node's settings that are not in kong.conf, as `KONG_*` variables.
    pub environment: &'a Environment,
    pub mode: Preflight,
    /// Requires the boot check even in the mode [`Preflight::Parse`].
    pub must_start: bool,
    /// The time limit for each of Kong's commands, and for its first answer.
    pub timeout: Duration,
    /// Bytes that must be free to start a Kong.
    pub required_memory: u64,
    pub dialect: Dialect,
    /// The working directory of the node's Kong, in which relative paths start.
    pub working_dir: &'a Path,
    /// The declarative file of a node without a database.
    pub declarative_file: Option<&'a Path>,
    /// The text that the declarative file gets before the reload, if it changes.
    pub new_declarative_text: Option<&'a str>,
    /// The boot check saves the schemas of these releases in this store.
    pub save_schemas: Option<(&'a SchemaStore, &'a WantedPlugins)>,
    /// Configurations of the plugins that are being upgraded, to check against their new schemas.
    pub existing_configs: &'a [ExistingConfigs],
}

/// The order in which the two checks run.
enum CheckOrder {
    /// The boot check follows if it is required, or if the parse check fails.
    ParseFirst,
    /// The boot check is required anyway. The parse check only follows a failed start.
    BootFirst,
    /// Both are required, and there is memory for both.
    Concurrent,
}

impl PreflightRunner<'_> {
    /// Tests the kong.conf `edited`. If it fails, also tests the `current` one, so that a change
    /// is not blamed for a node that was broken before.
    ///
    /// # Errors
    /// `NODE_ALREADY_BROKEN` if both fail, and otherwise the failure of `edited`.
    pub async fn test_change(&self, edited: &[u8], current: &[u8]) -> Result<Checked, Failure> {
        let failure = match self.test_conf(edited).await {
            Ok(checked) => return Ok(checked),
            Err(failure) => failure,
        };
        if is_about_configs(&failure.code) || is_inconclusive(&failure.code) {
            return Err(failure);
        }

        if edited != current
            && let Some(existing_failure) = self.find_existing_failure(current).await
        {
            let message = format!(
                "the node's present plugins do not load either: {}",
                existing_failure.message
            );
            return Err(Failure::new(Code::NODE_ALREADY_BROKEN, message));
        }
        Err(failure)
    }

    /// Returns Kong's error if it is certain that the node's `current` kong.conf does not load.
    pub async fn find_existing_failure(&self, current: &[u8]) -> Option<Failure> {
        let without_new_releases = Self {
            new_declarative_text: None,
            save_schemas: None,
            dialect: self.dialect.clone(),
            ..*self
        };
        let result = without_new_releases.test_conf(current).await;
        result
            .err()
            .filter(|failure| !is_inconclusive(&failure.code))
    }

    /// Tests that Kong loads the plugins of `conf`, the text of a kong.conf.
    ///
    /// # Errors
    /// Kong's message with a code that names the cause, or a code that [`is_inconclusive`].
    pub async fn test_conf(&self, conf: &[u8]) -> Result<Checked, Failure> {
        let settings = Settings::new(self, conf)?;
        if self.dialect.preflight_support == PreflightSupport::BootOnDatabase {
            // This Kong is too old to have `kong config parse`.
            self.boot(&settings).await?;
            return Ok(Checked::BOOTED);
        }

        match self.choose_order(&settings) {
            CheckOrder::ParseFirst => self.parse_first(&settings).await,
            CheckOrder::BootFirst => self.boot_first(&settings).await,
            CheckOrder::Concurrent => self.parse_and_boot(&settings).await,
        }
    }

    fn is_boot_required(&self, settings: &Settings) -> bool {
        // Only a started Kong loads the plugins in the stream subsystem too.
        self.mode == Preflight::Boot || self.must_start || settings.has_stream_listener
    }

    fn choose_order(&self, settings: &Settings) -> CheckOrder {
        if !self.is_boot_required(settings) {
            return CheckOrder::ParseFirst;
        }

        let available = memory::available();
        let is_parse_required = self.declarative_file.is_some();
        let has_memory_for_one = available > self.required_memory;
        let has_memory_for_both = available / 2 > self.required_memory;
        if !is_parse_required && has_memory_for_one {
            CheckOrder::BootFirst
        } else if is_parse_required && has_memory_for_both {
            CheckOrder::Concurrent
        } else {
            CheckOrder::ParseFirst
        }
    }

    async fn parse_first(&self, settings: &Settings) -> Result<Checked, Failure> {
        let parsed = self.parse(&settings.for_parse()).await?;
        if self.check_declarative_file(&parsed)? == DeclarativeCheck::NeedsLicence {
            return self
                .decide_without_boot(settings, parsed, missing_licence())
                .await;
        }
        if parsed == ParseOutcome::Passed && !self.is_boot_required(settings) {
            return Ok(Checked::PARSED);
        }
        if memory::available() <= self.required_memory {
            return self
                .decide_without_boot(settings, parsed, self.lack_of_memory())
                .await;
        }

        let boot_result = self.boot(settings).await;
        self.decide(settings, parsed, boot_result).await
    }

    async fn boot_first(&self, settings: &Settings) -> Result<Checked, Failure> {
        let Err(failure) = self.boot(settings).await else {
            return Ok(Checked::BOOTED);
        };
        if self.mode == Preflight::Boot && !is_missing_licence(&failure) {
            // No result of the parse check could change this verdict.
            return Err(settings.add_environment_hint(failure));
        }

        let parsed = self.parse(&settings.for_parse()).await?;
        self.decide(settings, parsed, Err(failure)).await
    }

    async fn parse_and_boot(&self, settings: &Settings) -> Result<Checked, Failure> {
        let parse_config = settings.for_parse();
        let (parsed, boot_result) = tokio::join!(self.parse(&parse_config), self.boot(settings));
        let parsed = parsed?;

        if self.check_declarative_file(&parsed)? == DeclarativeCheck::NeedsLicence {
            return self
                .decide_without_boot(settings, parsed, missing_licence())
                .await;
        }
        self.decide(settings, parsed, boot_result).await
    }

    /// Fails if the parse check rejected the node's declarative file, unless it only lacked a
    /// licence. The boot check cannot overrule this, because its Kong starts without the file.
    fn check_declarative_file(&self, parsed: &ParseOutcome) -> Result<DeclarativeCheck, Failure> {
        if let Some(file) = self.declarative_file
            && let ParseOutcome::ConfigsRejected(reason) = parsed
        {
            if kong_messages::is_about_licence(reason) {
                return Ok(DeclarativeCheck::NeedsLicence);
            }
            let message = format!("Kong rejects {}: {reason}", file.display());
            return Err(Failure::new(Code::DECLARATIVE_CONFIG_INVALID, message));
        }
        Ok(DeclarativeCheck::NotRejected)
    }

    /// Combines the results of both checks.
    async fn decide(
        &self,
        settings: &Settings,
        parsed: ParseOutcome,
        boot_result: Result<(), Failure>,
    ) -> Result<Checked, Failure> {
        match boot_result {
            Ok(()) => Ok(Checked::BOOTED),
            Err(failure) if self.is_tolerated(&failure, &parsed) => Ok(Checked::PARSED),
            Err(failure) if is_missing_licence(&failure) => {
                self.decide_without_boot(settings, parsed, missing_licence())
                    .await
            }
            Err(failure) => Err(settings.add_environment_hint(failure)),
        }
    }

    /// Users choose the mode `parse` for plugins whose `init_worker` needs the real node. In that
    /// mode, it is enough that the parse check loaded the plugins and that Kong started.
    fn is_tolerated(&self, boot_failure: &Failure, parsed: &ParseOutcome) -> bool {
        boot_failure.code == Code::INIT_WORKER_FAILED
            && self.mode == Preflight::Parse
            && !matches!(parsed, ParseOutcome::PluginsRejected(_))
    }

    fn lack_of_memory(&self) -> Failure {
        let message = format!(
            "the memory limit leaves less than {} MiB for a scratch Kong, or for the new workers \
             of a reload",
            self.required_memory / MIB
        );
        Failure::new(Code::NO_PREFLIGHT, message)
    }

    /// Kong's command line without the node's variables. A scratch Kong gets only inherited ones.
    fn cli_without_variables(&self) -> Cli {
        Cli {
            variables: Environment::new(),
            ..self.cli.clone()
        }
    }
}

/// What the parse check says about the declarative file, short of rejecting it.
#[derive(PartialEq, Eq)]
enum DeclarativeCheck {
    /// Kong Enterprise cannot judge the file without a licence.
    NeedsLicence,
    /// Also the result for a node without such a file.
    NotRejected,
}

fn missing_licence() -> Failure {
    Failure::new(
        Code::SCRATCH_UNLICENSED,
        "a scratch Kong lacks the licence of Kong Enterprise",
    )
}

fn is_missing_licence(failure: &Failure) -> bool {
    // `CONFIG_BREAKS` is about a plugin's configuration, even if its text mentions a licence.
    failure.code != Code::CONFIG_BREAKS && kong_messages::is_about_licence(&failure.message)
}
