//! The preflight: tests that a list of plugins loads, with the node's own Kong and settings, in a
//! temporary prefix. It also tests that new releases accept their existing configurations. The
//! running Kong does not change.
//!
//! There are two checks:
//!
//! - The *parse check* (`parse.rs`) runs `kong config parse`, which loads every handler and schema
//!   in about a second. It can be wrong in both directions: it accepts what Kong's real init
//!   rejects (timers, sockets), and rejects what init accepts (`kong.db`, `ngx.sleep`). For a
//!   missing plugin, its message is useless. But only this check reads the declarative file.
//! - The *boot check* (`boot.rs`) starts a temporary Kong, the *scratch Kong*. It is reliable, but
//!   needs memory and, with Kong Enterprise, a licence.
//!
//! This file has the inputs and the entry points. `decision.rs` decides which checks run, and
//! combines their results.

mod boot;
mod decision;
mod existing_configs;
mod parse;

use std::path::Path;

use kctl_conf_editor::dialect::PreflightSupport;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Failure, PreflightCheck};
use kctl_reconcile::gateway::Preflight;
use kctl_reconcile::wanted::WantedPlugins;

pub use self::existing_configs::{ExistingConfigs, HiddenFields};
use super::launcher::Launcher;
use super::settings::Settings;
use super::share::{MIB, describe_reached_limit, has_reached_limit};
use crate::entities::schemas::SchemaStore;

/// Bytes that a scratch Kong and the command that starts it take at their peak.
pub const SCRATCH_KONG_MEMORY: u64 = 160 * MIB;

/// The result of a preflight that has passed: how thorough it was.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreflightDepth {
    /// The check that really ran, which may differ from the one that [`Rigor`] asks for.
    pub check: PreflightCheck,
    /// Says why a required boot check could not run.
    warning: Option<Failure>,
}

impl PreflightDepth {
    fn by(check: PreflightCheck) -> Self {
        Self {
            check,
            warning: None,
        }
    }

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
pub fn is_about_configs(code: &Code) -> bool {
    matches!(code, Code::CONFIG_BREAKS | Code::DECLARATIVE_CONFIG_INVALID)
}

/// What a list of plugins has to pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rigor {
    /// The parse check. If it fails, or cannot decide for this node, the boot check follows.
    Parse,
    /// The boot check. A plugin's `init_worker` may fail, because it may need the real node.
    LenientBoot,
    /// The boot check. A plugin's `init_worker` may fail only because it lacks the database.
    StrictBoot,
}

/// [`Preflight`] is the check that the agent is asked to run.
impl From<Preflight> for Rigor {
    fn from(mode: Preflight) -> Self {
        match mode {
            Preflight::Parse => Self::Parse,
            Preflight::Boot => Self::StrictBoot,
        }
    }
}

/// The result of [`PreflightRunner::test_without_bundled_plugins`].
#[derive(Debug)]
pub enum QuickTestOutcome {
    /// The list has passed, or Kong hangs with it.
    Final(Result<PreflightDepth, Failure>),
    /// Only [`PreflightRunner::test_change`] can decide.
    NeedsFullTest,
}

/// Runs preflights. The fields say how to start Kong, and what to test besides the kong.conf.
#[derive(Debug)]
pub struct PreflightRunner<'a> {
    pub launcher: Launcher<'a>,
    pub rigor: Rigor,
    /// The declarative file of a node without a database.
    pub declarative_file: Option<&'a Path>,
    /// The text that the declarative file gets before the reload, if it changes.
    pub new_declarative_text: Option<&'a str>,
    /// The boot check saves the schemas of these releases in this store.
    pub save_schemas: Option<(&'a SchemaStore, &'a WantedPlugins)>,
    /// Configurations of the plugins that are being upgraded, to check against their new schemas.
    pub existing_configs: &'a [ExistingConfigs],
}

impl<'a> PreflightRunner<'a> {
    /// Makes a preflight of the plugins alone, without any configuration of them.
    pub fn new(launcher: Launcher<'a>, rigor: Rigor) -> Self {
        Self {
            launcher,
            rigor,
            declarative_file: None,
            new_declarative_text: None,
            save_schemas: None,
            existing_configs: &[],
        }
    }

    /// Requires the boot check, without becoming stricter about `init_worker`.
    #[must_use]
    pub fn requiring_boot(mut self) -> Self {
        if self.rigor == Rigor::Parse {
            self.rigor = Rigor::LenientBoot;
        }
        self
    }

    /// Tests the kong.conf `edited`. If it fails, also tests the `current` one, so that a change
    /// is not blamed for a node that was broken before.
    ///
    /// # Errors
    /// `NODE_ALREADY_BROKEN` if both fail, `NO_PREFLIGHT` if both reach the memory limit of a
    /// scratch Kong, and otherwise the failure of `edited`.
    pub async fn test_change(
        &self,
        edited: &[u8],
        current: &[u8],
    ) -> Result<PreflightDepth, Failure> {
        let failure = match self.test_conf(edited).await {
            Ok(checked) => return Ok(checked),
            Err(failure) => failure,
        };
        if has_reached_limit(&failure) {
            return Err(self.explain_lack_of_memory(&failure, current).await);
        }
        // Testing `current` helps only if a plugin has failed to load. So skip it if only
        // configurations were rejected, or if the test itself could not run.
        if is_about_configs(&failure.code) || is_inconclusive(&failure.code) {
            return Err(failure);
        }

        if edited != current
            && let Some(existing_failure) = self.find_existing_failure(current).await
            // The declarative file may be written for the new release already.
            && !is_about_configs(&existing_failure.code)
        {
            let message = format!(
                "the node's present plugins do not load either: {}",
                existing_failure.message
            );
            return Err(Failure::new(Code::NODE_ALREADY_BROKEN, message));
        }
        Err(failure)
    }

    /// Blames the change only if the `current` kong.conf stays below the memory limit of a scratch
    /// Kong. A large declarative file can exceed it by itself.
    async fn explain_lack_of_memory(&self, failure: &Failure, current: &[u8]) -> Failure {
        let existing_failure = self.find_existing_failure(current).await;
        if existing_failure.is_some_and(|failure| has_reached_limit(&failure)) {
            describe_reached_limit(Code::NO_PREFLIGHT, "even the present gateway", failure)
        } else {
            describe_reached_limit(Code::PREFLIGHT_FAILED, "the change", failure)
        }
    }

    /// A quick test for releases that need no other plugin. It skips the bundled plugins and the
    /// system's CA certificates, which take most of a start.
    pub async fn test_without_bundled_plugins(
        &self,
        conf: &[u8],
        wanted: &WantedPlugins,
    ) -> QuickTestOutcome {
        let Some(settings) = self.build_reduced_settings(conf, wanted) else {
            return QuickTestOutcome::NeedsFullTest;
        };
        match self.run_checks(&settings).await {
            // What this test leaves out may have caused the failure. But a hang has used up the
            // time limit, and the full test would wait that long again.
            Err(failure) if failure.code != Code::KONG_HANGS => QuickTestOutcome::NeedsFullTest,
            result => QuickTestOutcome::Final(result),
        }
    }

    /// The settings for that quick test; `None` if it is impossible on this node.
    fn build_reduced_settings(&self, conf: &[u8], wanted: &WantedPlugins) -> Option<Settings> {
        // Without the bundled plugins, Kong would reject their entities.
        let reads_node_entities = self.declarative_file.is_some()
            || self.launcher.dialect.preflight_support == PreflightSupport::BootOnDatabase;
        if reads_node_entities {
            return None;
        }
        // A plugin that kctl manages may have the name of a bundled one, and must stay.
        let plugins_to_keep = wanted.listed.keys().map(ToString::to_string).collect();
        let full = Settings::new(&self.launcher, conf).ok()?;
        let reduced = full.with_fewer_bundled_plugins(plugins_to_keep)?;
        Some(reduced.without_system_authorities())
    }

    /// Returns Kong's error if it is certain that the node's `current` kong.conf does not load.
    pub async fn find_existing_failure(&self, current: &[u8]) -> Option<Failure> {
        let without_new_releases = Self {
            new_declarative_text: None,
            save_schemas: None,
            launcher: self.launcher.clone(),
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
    pub async fn test_conf(&self, conf: &[u8]) -> Result<PreflightDepth, Failure> {
        let settings = Settings::new(&self.launcher, conf)?;
        if self.launcher.dialect.preflight_support == PreflightSupport::BootOnDatabase {
            // This Kong is too old to have `kong config parse`. Its scratch Kong reads the node's
            // own database.
            return self.boot(&settings).await;
        }

        self.run_checks(&settings).await
    }
}
