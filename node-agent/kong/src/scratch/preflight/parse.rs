//! The parse check: tests a list of plugins and their configurations with `kong config parse`,
//! which starts no Kong.
//!
//! The command loads all plugins, and then validates a declarative file. It first gets a file with
//! the node's configurations. If it rejects that file, a second run with an empty file shows
//! whether the plugins or their configurations are at fault.
//!
//! The boot check starts a scratch Kong instead. It is more reliable, but not always possible. The
//! parse check then decides alone, although it may reject what a real Kong accepts, such as a
//! plugin's use of `kong.db`.

use std::path::{Path, PathBuf};

use kctl_net::timeline::StepSpan;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Failure, PreflightCheck};
use serde_json::json;

use super::{PreflightDepth, PreflightRunner, existing_configs};
use crate::conf::inheritance::ScratchConfig;
use crate::installation::cli::KongCli;
use crate::logs::kong_messages;
use crate::phrases;
use crate::scratch::Scratch;
use crate::scratch::settings::Settings;

/// The result of the whole check, with Kong's message if it failed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ParseOutcome {
    Passed,
    /// The plugins load, but not with the declarative file or the existing configurations.
    ConfigsRejected(String),
    /// The plugins do not load.
    PluginsRejected(String),
}

impl PreflightRunner<'_> {
    /// Runs the parse check. An error means that it could not run.
    pub(super) async fn parse(&self, config: &ScratchConfig) -> Result<ParseOutcome, Failure> {
        let scratch = Scratch::new(self.launcher.prefix, self.launcher.cli)?;
        let conf = scratch.write("kong.conf", &config.conf)?;

        let mut configs_rejection = None;
        if let Some(file) = self.provide_configs_file(&scratch)? {
            configs_rejection = self.find_rejection(&file, &conf, &scratch, config).await?;
            if configs_rejection.is_none() {
                return Ok(ParseOutcome::Passed);
            }
        }

        // Kong rejects an empty file only if the plugins do not load.
        let empty = self.write_empty_file(&scratch)?;
        if let Some(reason) = self.find_rejection(&empty, &conf, &scratch, config).await? {
            return Ok(ParseOutcome::PluginsRejected(reason));
        }
        Ok(configs_rejection.map_or(ParseOutcome::Passed, ParseOutcome::ConfigsRejected))
    }

    fn write_empty_file(&self, scratch: &Scratch) -> Result<PathBuf, Failure> {
        let version = &self.launcher.dialect.format_version;
        let text = format!("_format_version: \"{version}\"\n");
        scratch.write("empty.yml", text.as_bytes())
    }

    /// Runs `kong config parse FILE`, and returns Kong's reason if it rejects the file.
    async fn find_rejection(
        &self,
        file: &Path,
        conf: &Path,
        scratch: &Scratch,
        config: &ScratchConfig,
    ) -> Result<Option<String>, Failure> {
        let _span = StepSpan::begin("kong config");
        // All nodes of a group run this at the same moment. A low priority keeps it from slowing
        // down the requests of Kong's clients.
        let cli = KongCli {
            has_low_priority: true,
            ..self.launcher.cli_without_variables()
        };
        let file = file.to_string_lossy();
        let conf = conf.to_string_lossy();
        let prefix = scratch.prefix().to_string_lossy().into_owned();
        let args = ["config", "parse", &file, "-c", &conf, "-p", &prefix];
        let output = cli
            .run(&args, &config.environment, self.launcher.timeout)
            .await?;

        // A plugin that calls `os.exit(0)` ends the command before it prints its result.
        if output.succeeded() && output.stdout.contains(phrases::PARSE_SUCCESSFUL) {
            return Ok(None);
        }
        Ok(Some(output.failure_reason()))
    }

    /// Finds or writes a declarative file with the node's configurations; `None` if it has none.
    fn provide_configs_file(&self, scratch: &Scratch) -> Result<Option<PathBuf>, Failure> {
        if self.has_configs_outside_file() {
            let mut document = existing_configs::to_declarative(self.existing_configs);
            document["_format_version"] = json!(self.launcher.dialect.format_version);
            return scratch
                .write("stored.json", document.to_string().as_bytes())
                .map(Some);
        }

        let Some(file) = self.declarative_file else {
            return Ok(None);
        };
        let Some(new_text) = self.new_declarative_text else {
            return Ok(Some(file.to_owned()));
        };
        // The file will be rewritten before the reload, so check its future text.
        // Keep its extension, by which older Kongs choose the format.
        let name = format!(
            "refitted.{}",
            file.extension().unwrap_or_default().display()
        );
        scratch.write(&name, new_text.as_bytes()).map(Some)
    }

    /// Whether there are configurations to check, and no declarative file that has them.
    fn has_configs_outside_file(&self) -> bool {
        self.declarative_file.is_none()
            && self
                .existing_configs
                .iter()
                .any(|configs| !configs.entities.is_empty())
    }

    /// Decides by the parse check alone, because `obstacle`, a lack of memory or of a licence,
    /// prevents the boot check.
    pub(super) async fn decide_without_boot(
        &self,
        settings: &Settings,
        mut parsed: ParseOutcome,
        obstacle: Failure,
    ) -> Result<PreflightDepth, Failure> {
        // In Kong 3.9, the command fails on any plugin that runs in a plugin server. Retry with
        // only the Lua plugins.
        if matches!(parsed, ParseOutcome::PluginsRejected(_))
            && let Some(lua_only) = settings.without_external_plugins()
        {
            parsed = self.parse(&lua_only).await?;
        }
        self.fail_or_pass_with_warning(parsed, obstacle)
    }

    /// Lets the list pass with a warning that says how much was checked, unless `parsed` shows a
    /// fault of the plugins, or of a configuration that kctl has read from Kong. If Kong rejects
    /// the node's own declarative file, its configurations only count as unchecked.
    fn fail_or_pass_with_warning(
        &self,
        parsed: ParseOutcome,
        obstacle: Failure,
    ) -> Result<PreflightDepth, Failure> {
        let parse_only =
            "checked the plugins only with `kong config parse`, which runs no `init_worker`";
        let (check, coverage) = match parsed {
            ParseOutcome::Passed => (PreflightCheck::Parsed, parse_only.to_owned()),
            ParseOutcome::ConfigsRejected(reason) => {
                // The file that kctl has generated contains placeholders, which Kong may reject. So
                // fail only if the error is inside a plugin's `config`.
                if self.has_configs_outside_file() {
                    existing_configs::check_parse_error(&reason)?;
                }
                let coverage = format!("{parse_only}, and did not check their configurations");
                (PreflightCheck::Parsed, coverage)
            }
            // An error about Kong's licence says nothing about the plugins.
            ParseOutcome::PluginsRejected(reason) if kong_messages::is_about_licence(&reason) => {
                let coverage =
                    "checked neither the plugins nor their configurations before the reload";
                (PreflightCheck::Skipped, coverage.to_owned())
            }
            ParseOutcome::PluginsRejected(reason) => {
                return Err(unconfirmed_rejection(&obstacle, reason));
            }
        };
        let message = format!("{}, so kctl {coverage}", obstacle.message);
        let warning = Some(Failure {
            message,
            ..obstacle
        });
        Ok(PreflightDepth { check, warning })
    }
}

/// The error for a list that the parse check rejected, and that no boot check could confirm. It is
/// inconclusive unless Kong's message names a known cause.
fn unconfirmed_rejection(obstacle: &Failure, reason: String) -> Failure {
    match kong_messages::load_failure_code(&reason.as_str().into(), Code::NO_PREFLIGHT) {
        Code::NO_PREFLIGHT => {
            let message = format!(
                "{}, and `kong config parse` rejects the plugins, perhaps wrongly: {reason}",
                obstacle.message
            );
            Failure::new(Code::NO_PREFLIGHT, message)
        }
        code => Failure::new(code, reason),
    }
}
