//! Tests the node's files with Kong's own commands. These run in temporary (scratch) prefixes, so
//! that the running Kong is not touched.
//!
//! 1. Do a dry run of `kong prepare`, and compare the result with the node's prefix.
//! 2. Check the database and its migrations.
//! 3. Start a scratch Kong with the list of plugins. Leave out each plugin that fails, and try
//!    again.
//! 4. Parse the declarative configuration.
//!
//! `kong prepare` writes all settings to `.kong_env` in a prefix: the prepared configuration. A
//! `Dialect` describes what one version of Kong supports.

mod database;
mod plugin_list;

use std::path::Path;

use kctl_conf_editor::dialect::{PreflightSupport, ReloadMethod};
use kctl_host::guarded;
use kctl_kong::conf::file::ConfFile;
use kctl_kong::conf::kong_env::{self, KongEnv};
use kctl_kong::entities::declarative_plugins::read_text;
use kctl_kong::entities::licence::LicenceSearch;
use kctl_kong::environment::Environment;
use kctl_kong::installation::cli::{CommandOutput, KongCli};
use kctl_kong::installation::resolve;
use kctl_kong::logs::kong_messages::{self, QUOTE_PREFIX};
use kctl_kong::phrases;
use kctl_kong::scratch::Scratch;
use kctl_kong::scratch::launcher::Launcher;
use kctl_kong::scratch::preflight::{self, PreflightDepth, PreflightRunner, Rigor};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use super::KongLocation;
use crate::facts::{DoctorFact, DoctorFacts, PrepareDryRun, StartupTest};
use crate::origin::keys_from_environment;
pub use plugin_list::remove_plugin;

/// What the tests need to know about the node.
pub struct Trials<'a> {
    pub location: &'a KongLocation,
    pub cli: &'a KongCli,
    pub file: &'a ConfFile,
    /// The node's prepared configuration.
    pub env: Option<&'a KongEnv>,
    pub progress: &'a (dyn Fn(&str) + Sync),
}

impl Trials<'_> {
    /// Runs the tests that this version of Kong supports, and stores their results in `facts`.
    pub async fn run(&self, facts: &mut DoctorFacts) {
        if let Err(failure) = self.cli.check_can_read(&self.location.conf) {
            facts.startup_test = StartupTest::Inconclusive(failure);
            return;
        }

        // Kong before 0.11, which is restarted for a change, has no `kong prepare`.
        if facts.dialect.reload_method == ReloadMethod::Reload {
            (self.progress)("what Kong makes of kong.conf");
            facts.dry_run = self.dry_run_prepare(facts).await.into();
            if let Some(failure) = facts.dry_run.failure().cloned() {
                self.record_if_inconclusive(facts, failure);
                return;
            }
            self.test_prepared_conf(facts).await;
        }

        let environment = self.start_environment(facts).await;
        if facts.database.is_used {
            (self.progress)("the database");
            self.gather_database_facts(facts, &environment).await;
        }

        // Not every version of Kong can run as a scratch Kong.
        if facts.dialect.preflight_support == PreflightSupport::None {
            return;
        }
        (self.progress)("the plugins in a scratch Kong");
        facts.startup_test = self.load_plugins(facts, &environment).await;
        if facts.dialect.preflight_support == PreflightSupport::BootOnDatabase {
            // Such an old Kong needs the node's database, and has no declarative configuration.
            self.discard_if_database_down(facts);
            return;
        }

        (self.progress)("the declarative configuration");
        facts.declarative_error = self.check_declarative_config(facts, &environment).await;
    }

    /// Marks the startup test as inconclusive if the `failure` of the dry run may not be the file's
    /// fault.
    fn record_if_inconclusive(&self, facts: &mut DoctorFacts, failure: Failure) {
        // If Kong's user is unknown, the command ran as a guessed user. The real one may have the
        // rights that were missing, so the dry run does not count.
        if let Some(doubt) = self.cli.identity.guess_note()
            && kong_messages::may_lack_rights(&failure.message)
        {
            let message = format!("{doubt}, and as that user: {}", failure.message);
            facts.startup_test =
                StartupTest::Inconclusive(Failure::new(Code::NO_PREFLIGHT, message));
            facts.dry_run = DoctorFact::NotTried;
        } else if failure.code == Code::KONG_HANGS {
            facts.startup_test = StartupTest::Inconclusive(failure);
        }
    }

    /// Discards the errors of a scratch Kong that could not reach the node's database. They say
    /// nothing about plugins.
    fn discard_if_database_down(&self, facts: &mut DoctorFacts) {
        let outage = facts.startup_test.failures().iter().find(|load_failure| {
            load_failure.plugin.is_none()
                && kong_messages::is_about_database(&load_failure.failure.message.as_str().into())
        });
        if let Some(load_failure) = outage {
            facts.database.failure = Some(Failure::new(
                Code::DATABASE_UNREACHABLE,
                &load_failure.failure.message,
            ));
            facts.startup_test = StartupTest::NotTried;
        }
    }

    /// Makes a scratch directory, which is deleted when the result is dropped.
    fn scratch(&self, facts: &DoctorFacts) -> Result<Scratch, Failure> {
        Scratch::for_nginx(&scratch_tag(&facts.prefix), self.cli)
    }

    /// Runs `kong prepare` with the kong.conf `text`, and reads the result.
    async fn prepare(
        &self,
        facts: &DoctorFacts,
        text: &[u8],
    ) -> Result<(Scratch, KongEnv), Failure> {
        let scratch = self.scratch(facts)?;
        let scratch_prefix = scratch.prefix();
        let output = scratch
            .run(
                self.cli,
                &["prepare"],
                text,
                &Environment::new(),
                self.location.limit,
            )
            .await?;
        if !output.succeeded() {
            // Show the node's prefix in Kong's message, not the temporary one.
            let words = output.failure_reason().replace(
                &*scratch_prefix.to_string_lossy(),
                &facts.prefix.to_string_lossy(),
            );
            return Err(Failure::new(Code::CONF_REFUSED, words));
        }
        let env = KongEnv::read(&scratch_prefix, &facts.dialect)?;
        Ok((scratch, env))
    }

    /// Runs `kong prepare` with kong.conf. That shows which keys Kong knows, and which have other
    /// values in the node's prefix.
    async fn dry_run_prepare(&self, facts: &mut DoctorFacts) -> Result<PrepareDryRun, Failure> {
        let (scratch, scratch_env) = self.prepare(facts, &self.file.text).await?;
        if let DoctorFact::Known(prepared) = &mut facts.prepared {
            // `leaked_lua_path` has entries of Kong's Lua path that seem to come from `LUA_PATH` in
            // a user's shell. Drop those that this clean run has too: Kong's executable is then a
            // wrapper script that always sets them.
            let wrapper_entries =
                kong_env::extra_lua_path_entries(&scratch.prefix(), scratch_env.lua_path());
            prepared
                .leaked_lua_path
                .retain(|entry| !wrapper_entries.contains(entry));
        }
        let differing = self.env.map(|env| {
            let node_prefix = env.get("prefix").map_or(facts.prefix.as_path(), Path::new);
            env.differences(node_prefix, &scratch_env, &scratch.prefix())
        });
        Ok(PrepareDryRun {
            known_keys: scratch_env.keys().map(str::to_owned).collect(),
            differing_keys: differing.unwrap_or_default(),
        })
    }

    /// Checks that Kong accepts the node's `.kong_env`, which a reload reads. kong.conf has passed
    /// the dry run, so this runs only if the two files differ in `nginx_*` settings.
    async fn test_prepared_conf(&self, facts: &mut DoctorFacts) {
        let (Some(dry_run), Some(env)) = (facts.dry_run.value(), self.env) else {
            return;
        };
        let mut differing_keys = dry_run.differing_keys.iter();
        if !differing_keys.any(|key| key.starts_with("nginx_")) {
            return;
        }
        let Ok(text) = guarded::read(KongEnv::path(&facts.prefix, &facts.dialect)) else {
            return;
        };
        let refused = match self.prepare(facts, &text).await {
            // Keep only Kong's own words.
            Err(failure) if failure.code == Code::CONF_REFUSED => {
                Some(failure.message.replacen(QUOTE_PREFIX, "", 1))
            }
            _ => None,
        };
        let (owner, _group) = env.owner;
        tracing::debug!(owner, ?refused, "rendered the prepared configuration again");
        if let DoctorFact::Known(prepared) = &mut facts.prepared {
            prepared.rejection = refused;
        }
    }

    /// The variables with which a scratch Kong starts like this node, as far as they are known.
    pub(super) async fn start_environment(&self, facts: &DoctorFacts) -> Environment {
        let mut start_variables = self
            .env
            .map(|env| env.as_environment(&keys_from_environment(facts)))
            .unwrap_or_default();
        // Kong Enterprise also needs its licence, which a variable can pass.
        if let Some(prepared) = self.env
            && facts.dialect.version.is_enterprise()
        {
            let search = LicenceSearch {
                prefix: &facts.prefix,
                prepared,
                identity: &self.cli.identity,
                api: self.location.admin_api(prepared),
                declarative_text: self.read_declarative_text(facts),
            };
            start_variables.extend(search.find_variables().await);
        }
        // Relative entries of the Lua path must lead to the same files as for the node's Kong.
        resolve::with_absolute_lua_path(
            &start_variables,
            &self.file.text,
            facts.dialect.grammar,
            &facts.working_dir,
        )
    }

    pub(super) fn read_declarative_text(&self, facts: &DoctorFacts) -> Option<String> {
        let env = self.env?;
        match env.get("declarative_config") {
            Some(file) => read_text(&facts.working_dir.join(file), &self.cli.identity.rights).ok(),
            None => env.get("declarative_config_string").map(str::to_owned),
        }
    }

    /// Runs a Kong command on the node's own file, in a scratch prefix.
    async fn run_with_conf(
        &self,
        facts: &DoctorFacts,
        args: &[&str],
        environment: &Environment,
    ) -> Result<CommandOutput, Failure> {
        self.scratch(facts)?
            .run(
                self.cli,
                args,
                &self.file.text,
                environment,
                self.location.limit,
            )
            .await
    }

    /// Lets Kong parse its declarative file, if it has one and all its plugins load.
    async fn check_declarative_config(
        &self,
        facts: &DoctorFacts,
        environment: &Environment,
    ) -> Option<Failure> {
        let conf = facts.conf()?;
        let setting = environment
            .get("KONG_DECLARATIVE_CONFIG")
            .or_else(|| conf.values.get("declarative_config"))?;
        let uses_file = !facts.database.is_used && !setting.is_empty();
        if !uses_file || !facts.startup_test.failures().is_empty() {
            return None;
        }
        let path = facts.working_dir.join(setting);
        let file: &str = &path.to_string_lossy();
        if !Path::new(file).is_file() {
            return Some(Failure::new(
                Code::DECLARATIVE_CONFIG_INVALID,
                format!("{file} does not exist"),
            ));
        }

        let output = self
            .run_with_conf(facts, &["config", "parse", file], environment)
            .await
            .ok()?;
        if output.succeeded() {
            return None;
        }
        // The command can also fail for reasons that say nothing about the file.
        let is_about_file = ["declarative", phrases::NOT_ENABLED, "parsing"]
            .iter()
            .any(|phrase| output.error_message().contains(phrase));
        is_about_file
            .then(|| Failure::new(Code::DECLARATIVE_CONFIG_INVALID, output.failure_reason()))
    }
}

/// Starts a scratch Kong with the kong.conf `text`.
pub async fn boot_scratch_kong(
    location: &KongLocation,
    cli: &KongCli,
    facts: &DoctorFacts,
    environment: &Environment,
    text: &[u8],
) -> Result<PreflightDepth, Failure> {
    let tag = scratch_tag(&facts.prefix);
    let launcher = build_launcher(location, cli, facts, environment, &tag);
    let trial = PreflightRunner::new(launcher, Rigor::StrictBoot);
    trial.test_conf(text).await
}

/// Describes how to start a scratch Kong for this node. `tag` comes from [`scratch_tag`].
pub(super) fn build_launcher<'a>(
    location: &KongLocation,
    cli: &'a KongCli,
    facts: &'a DoctorFacts,
    environment: &'a Environment,
    tag: &'a Path,
) -> Launcher<'a> {
    Launcher {
        cli,
        dialect: facts.dialect.clone(),
        prefix: tag,
        working_dir: &facts.working_dir,
        environment,
        timeout: location.limit,
        required_memory: preflight::SCRATCH_KONG_MEMORY,
    }
}

/// The path that the doctor's scratch directories are named after. The agent names its own after
/// `prefix`, and deletes them when it starts. With another name, the doctor's survive that.
pub(super) fn scratch_tag(prefix: &Path) -> std::path::PathBuf {
    prefix.join("doctor")
}
