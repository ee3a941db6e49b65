//! Tests the node's files with Kong's own commands. These run in scratch prefixes, so that the
//! running Kong is not touched.
//!
//! 1. Render kong.conf with `kong prepare`, and compare the result with the node's prefix.
//! 2. Check the database and its migrations.
//! 3. Start a scratch Kong with the list of plugins. Leave out each plugin that fails, and try
//!    again.
//! 4. Parse the declarative configuration.
//!
//! A *prefix* is the directory of Kong's runtime files, and a *scratch* prefix is a temporary one.
//! `kong prepare` writes all settings to `.kong_env` in it: the *prepared* configuration. A
//! *dialect* describes what one version of Kong supports.

use std::collections::BTreeSet;
use std::path::Path;

use kctl_conf_editor::dialect::{Dialect, Grammar, PreflightSupport, ReloadMethod};
use kctl_conf_editor::kong_conf::{ConfChange, Lists, ManagedLuaPath};
use kctl_conf_editor::node_conf::NodeConf;
use kctl_host::guarded;
use kctl_kong::conf::file::ConfFile;
use kctl_kong::conf::kong_env::{self, KongEnv};
use kctl_kong::environment::Environment;
use kctl_kong::installation::cli::{Cli, CommandOutput};
use kctl_kong::installation::distribution::Distribution;
use kctl_kong::installation::migrations::DueMigrations;
use kctl_kong::installation::resolve;
use kctl_kong::logs::kong_messages::{self, QUOTE_PREFIX, quote};
use kctl_kong::logs::subject::find_plugin_name;
use kctl_kong::phrases;
use kctl_kong::scratch::Scratch;
use kctl_kong::scratch::launcher::Launcher;
use kctl_kong::scratch::preflight::{self, Checked, PreflightRunner, Rigor};
use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;

use super::KongLocation;
use crate::causes::DATABASE;
use crate::facts::{Facts, LoadFailure, RenderedKeys};
use crate::origin::keys_from_environment;

/// Stop the trials after this many failed plugins, each of which is left out of the next trial.
const MAX_LOAD_FAILURES: usize = 5;
/// Variables that override the list in the file.
const LIST_VARIABLES: [&str; 2] = ["KONG_PLUGINS", "KONG_CUSTOM_PLUGINS"];
/// Exit codes of `kong migrations list`.
const EXIT_NEEDS_BOOTSTRAP: i32 = 3;
const EXIT_PENDING_MIGRATIONS: i32 = 4;
const EXIT_NEW_MIGRATIONS: i32 = 5;
/// The most lines of its output that a finding quotes.
const MAX_QUOTED_LINES: usize = 6;

/// The version that Kong reports, and its dialect.
///
/// # Errors
/// `KONG_NOT_FOUND`, `KONG_NOT_RUNNABLE`, `KONG_HANGS`, `KONG_VERSION_UNKNOWN`,
/// `KONG_VERSION_UNSUPPORTED`.
pub async fn read_version(location: &KongLocation) -> Result<(String, Dialect), Failure> {
    let cli = Cli::new(
        &location.bin,
        location.identity(&location.prefix(Dialect::default().grammar)),
    );
    let output = cli
        .run(&["version"], &Environment::new(), location.limit)
        .await?;
    if !output.succeeded() {
        return Err(Failure::new(
            Code::KONG_NOT_RUNNABLE,
            format!("`kong version` failed: {}", output.failure_reason()),
        ));
    }

    // Prefer the installation's own list of bundled plugins to the one that kctl knows.
    let mut dialect = Dialect::of(&output.stdout)?;
    if let Some(distribution) = Distribution::ask(
        &cli,
        &location.prefix(dialect.grammar),
        &dialect,
        location.limit,
    )
    .await
    {
        dialect.bundled = distribution.bundled;
    }

    Ok((extract_version(&output.stdout).to_owned(), dialect))
}

/// The output of `kong version` without a label such as `Kong version:`.
fn extract_version(output: &str) -> &str {
    let text = output.trim();
    let text = text
        .strip_prefix("Kong")
        .map_or(text, |rest| rest.trim_start_matches([':', ' ']));
    text.strip_prefix("version:").unwrap_or(text).trim()
}

/// What the tests need to know about the node.
pub struct Trials<'a> {
    pub location: &'a KongLocation,
    pub cli: &'a Cli,
    pub file: &'a ConfFile,
    /// The node's prepared configuration.
    pub env: Option<&'a KongEnv>,
    pub progress: &'a (dyn Fn(&str) + Sync),
}

impl Trials<'_> {
    /// Runs the tests that this version of Kong supports, and stores their results in `facts`.
    pub async fn run(&self, facts: &mut Facts) {
        if let Err(failure) = self.cli.check_can_read(&self.location.conf) {
            facts.untested_reason = Some(failure);
            return;
        }

        // Kong before 0.11, which is restarted for a change, has no `kong prepare`.
        if facts.dialect.reload_method == ReloadMethod::Reload {
            (self.progress)("what Kong makes of kong.conf");
            facts.rendered = Some(self.render_conf(facts).await);
            self.render_prepared_conf(facts).await;
            if matches!(facts.rendered, Some(Err(_))) {
                self.mark_untested_if_inconclusive(facts);
                return;
            }
        }

        let environment = self.start_environment(facts);
        if facts.database.is_used {
            (self.progress)("the database");
            self.gather_database_facts(facts, &environment).await;
        }

        if facts.dialect.preflight_support == PreflightSupport::None {
            return;
        }
        (self.progress)("the plugins in a scratch Kong");
        self.load_plugins(facts, &environment).await;
        if facts.dialect.preflight_support == PreflightSupport::BootOnDatabase {
            // Such an old Kong needs the node's database, and has no declarative configuration.
            self.discard_if_database_down(facts);
            return;
        }

        (self.progress)("the declarative configuration");
        facts.declarative_error = self.check_declarative_config(facts, &environment).await;
    }

    /// Marks the node as untested if the failure of `kong prepare` may not be the file's fault.
    fn mark_untested_if_inconclusive(&self, facts: &mut Facts) {
        let Some(Err(failure)) = &facts.rendered else {
            return;
        };
        if failure.code == Code::KONG_HANGS {
            facts.untested_reason = Some(failure.clone());
        }
        // Kong's real user may have the rights that the guessed one lacks.
        if let Some(doubt) = self.cli.identity.guess_note()
            && kong_messages::may_lack_rights(&failure.message)
        {
            let message = format!("{doubt}, and as that user: {}", failure.message);
            facts.untested_reason = Some(Failure::new(Code::NO_PREFLIGHT, message));
            facts.rendered = None;
        }
    }

    /// Discards the errors of a scratch Kong that could not reach the node's database. They say
    /// nothing about plugins.
    fn discard_if_database_down(&self, facts: &mut Facts) {
        let outage = facts.load_failures.iter().flatten().find(|load_failure| {
            load_failure.plugin.is_none()
                && kong_messages::is_about_database(&load_failure.failure.message)
        });
        if let Some(load_failure) = outage {
            facts.database.trouble = Some(Failure::new(
                Code::DATABASE_UNREACHABLE,
                &load_failure.failure.message,
            ));
            // `None` means untested, whereas an empty list means that all plugins load.
            facts.load_failures = None;
        }
    }

    /// Makes a scratch directory. Its name differs from those of the agent, because an agent that
    /// starts meanwhile deletes its own old scratch directories.
    fn scratch(&self, facts: &Facts) -> Result<Scratch, Failure> {
        Scratch::for_nginx(&scratch_tag(&facts.prefix), self.cli)
    }

    /// Runs `kong prepare` with the kong.conf `text`, and reads the result.
    async fn prepare(&self, facts: &Facts, text: &[u8]) -> Result<(Scratch, KongEnv), Failure> {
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

    /// Renders kong.conf. That shows which keys Kong knows, and which have other values in the
    /// node's prefix.
    async fn render_conf(&self, facts: &mut Facts) -> Result<RenderedKeys, Failure> {
        let (scratch, rendered) = self.prepare(facts, &self.file.text).await?;
        if let Some(Ok(prepared)) = &mut facts.prepared {
            // Kong's executable may be a script that always sets `LUA_PATH`. Its entries show in
            // this clean run too, so they have not leaked from a user's shell.
            let wrapper_entries =
                kong_env::extra_lua_path_entries(&scratch.prefix(), rendered.lua_path());
            prepared
                .leaked_lua_path
                .retain(|entry| !wrapper_entries.contains(entry));
        }
        let differing = self.env.map(|env| {
            let node_prefix = env.get("prefix").map_or(facts.prefix.as_path(), Path::new);
            env.differences(node_prefix, &rendered, &scratch.prefix())
        });
        Ok(RenderedKeys {
            known: rendered.keys().map(str::to_owned).collect(),
            differing: differing.unwrap_or_default(),
        })
    }

    /// Checks that Kong can render `.kong_env` again, as a reload does. Runs only if that file has
    /// other `nginx_*` settings than kong.conf, which has been tested already.
    async fn render_prepared_conf(&self, facts: &mut Facts) {
        let Some(Ok(rendered)) = &facts.rendered else {
            return;
        };
        let has_other_nginx_settings = rendered
            .differing
            .iter()
            .any(|key| key.starts_with("nginx_"));
        if !has_other_nginx_settings {
            return;
        }
        let Some(env) = self.env else {
            return;
        };
        let Ok(text) = guarded::read(KongEnv::path(&facts.prefix, &facts.dialect)) else {
            return;
        };
        let refused = self
            .prepare(facts, &text)
            .await
            .err()
            .filter(|failure| failure.code == Code::CONF_REFUSED)
            .map(|failure| failure.message.replacen(QUOTE_PREFIX, "", 1));
        tracing::debug!(
            owner = env.owner.0,
            ?refused,
            "rendered the prepared configuration again"
        );
        if let Some(Ok(prepared)) = &mut facts.prepared {
            prepared.render_error = refused;
        }
    }

    /// The environment of the next start of this node, as far as it is known.
    fn start_environment(&self, facts: &Facts) -> Environment {
        let start_variables = self
            .env
            .map(|env| env.as_environment(&keys_from_environment(facts)))
            .unwrap_or_default();
        resolve::with_absolute_lua_path(
            &start_variables,
            &self.file.text,
            facts.dialect.grammar,
            &facts.working_dir,
        )
    }

    /// Starts scratch Kongs until the list loads, and records the plugins that fail.
    async fn load_plugins(&self, facts: &mut Facts, environment: &Environment) {
        let Some(conf) = facts.conf() else {
            return;
        };
        let has_list_variable = LIST_VARIABLES
            .iter()
            .any(|name| environment.contains_key(*name));
        // Nothing is tested if the list is empty, or cannot be read from the file.
        if conf.plugin_list_error.is_some() || (conf.names.is_empty() && !has_list_variable) {
            facts.load_failures = Some(Vec::new());
            return;
        }

        let mut failures = Vec::new();
        let mut environment = environment.clone();
        let mut text = self.file.text.clone();
        while failures.len() < MAX_LOAD_FAILURES {
            let outcome =
                boot_scratch_kong(self.location, self.cli, facts, &environment, &text).await;
            let failure = match outcome {
                Ok(checked) => {
                    facts.untested_reason = checked.into_warning();
                    break;
                }
                Err(failure) if preflight::is_inconclusive(&failure.code) => {
                    facts.untested_reason = Some(failure);
                    // An empty list of failures would claim that the plugins load.
                    if failures.is_empty() {
                        return;
                    }
                    break;
                }
                Err(failure) => failure,
            };

            // Leave this plugin out and try the others, which may fail too.
            let plugin = find_plugin_name(&failure.message);
            let shorter_list = plugin
                .as_deref()
                .and_then(|name| without_plugin(&environment, &text, name, facts.dialect.grammar));
            // The message names no plugin that can be left out, so it counts for the whole list.
            let Some(shorter_list) = shorter_list else {
                failures.push(LoadFailure {
                    plugin: None,
                    failure,
                });
                break;
            };
            failures.push(LoadFailure { plugin, failure });
            (environment, text) = shorter_list;
        }
        facts.load_failures = Some(failures);
    }

    /// Runs a Kong command on the node's own file, in a scratch prefix.
    async fn run_with_conf(
        &self,
        facts: &Facts,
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

    /// Checks that the database answers and has all migrations. Asks the running Kong first.
    async fn gather_database_facts(&self, facts: &mut Facts, environment: &Environment) {
        if facts.is_running()
            && let Some(api) = self.env.and_then(|env| self.location.admin_api(env))
            && let Err(outage) = api.check_database().await
            && outage.code == Code::DATABASE_UNREACHABLE
        {
            facts.database.trouble = Some(outage);
            return;
        }

        if !facts.dialect.can_list_migrations() {
            return;
        }

        facts.database.trouble = match self
            .run_with_conf(facts, &["migrations", "list"], environment)
            .await
        {
            Ok(output) => parse_migration_trouble(&output),
            Err(failure) if failure.code == Code::KONG_HANGS => {
                Some(Failure::new(Code::DATABASE_UNREACHABLE, failure.message))
            }
            Err(failure) => {
                tracing::debug!(%failure, "could not list the migrations");
                None
            }
        };

        let is_database_unusable = facts
            .database
            .trouble
            .as_ref()
            .is_some_and(|failure| DATABASE.contains(&failure.code));
        let has_admin_api_answered = facts.root().is_some();
        if !has_admin_api_answered && !is_database_unusable {
            facts.database.in_use = self.export_used_plugins(facts, environment).await;
        }
    }

    /// Reads the plugins in use from the database, for a Kong whose Admin API does not answer.
    async fn export_used_plugins(
        &self,
        facts: &Facts,
        environment: &Environment,
    ) -> Option<BTreeSet<String>> {
        let scratch = self.scratch(facts).ok()?;
        let file = scratch.output("export.yml");
        let mut environment = environment.clone();
        // Use a list that always loads; the one in the file may not.
        environment.insert("KONG_PLUGINS".into(), "bundled".into());
        let args = ["config", "db_export", &*file.to_string_lossy()];
        let output = self.run_with_conf(facts, &args, &environment).await.ok()?;
        if !output.succeeded() {
            tracing::debug!(
                words = output.error_message(),
                "could not export the configuration"
            );
            return None;
        }
        Some(plugin_names(&guarded::read_to_string(&file).ok()?))
    }

    /// Lets Kong parse its declarative file, if it has one and all its plugins load.
    async fn check_declarative_config(
        &self,
        facts: &Facts,
        environment: &Environment,
    ) -> Option<Failure> {
        let conf = facts.conf()?;
        let file = environment
            .get("KONG_DECLARATIVE_CONFIG")
            .or_else(|| conf.values.get("declarative_config"))?;
        let has_load_failures = facts
            .load_failures
            .as_ref()
            .is_some_and(|failures| !failures.is_empty());
        if facts.database.is_used || file.is_empty() || has_load_failures {
            return None;
        }
        let file = &facts.working_dir.join(file).to_string_lossy().into_owned();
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
        let is_about_file = ["declarative", phrases::NOT_ENABLED, "parsing"]
            .iter()
            .any(|phrase| output.error_message().contains(phrase));
        (!output.succeeded() && is_about_file)
            .then(|| Failure::new(Code::DECLARATIVE_CONFIG_INVALID, output.failure_reason()))
    }
}

/// Starts a scratch Kong with the kong.conf `text`.
pub async fn boot_scratch_kong(
    location: &KongLocation,
    cli: &Cli,
    facts: &Facts,
    environment: &Environment,
    text: &[u8],
) -> Result<Checked, Failure> {
    let prefix = scratch_tag(&facts.prefix);
    let launcher = Launcher {
        cli,
        dialect: facts.dialect.clone(),
        prefix: &prefix,
        working_dir: &facts.working_dir,
        environment,
        timeout: location.limit,
        required_memory: preflight::SCRATCH_KONG_MEMORY,
    };
    let trial = PreflightRunner::new(launcher, Rigor::StrictBoot);
    trial.test_conf(text).await
}

/// Environment and file with `name` removed from the list; `None` if the list does not contain it.
fn without_plugin(
    environment: &Environment,
    text: &[u8],
    name: &str,
    grammar: Grammar,
) -> Option<(Environment, Vec<u8>)> {
    let mut environment = environment.clone();
    // A list in the environment overrides the file in every Kong version.
    for variable in LIST_VARIABLES {
        if let Some(list) = environment.get_mut(variable) {
            *list = format_list_without(list.split(',').map(str::trim).collect(), name)?;
            return Some((environment, text.to_vec()));
        }
    }

    let conf = NodeConf::parse(text, grammar).ok()?;
    let names = conf.plugins().ok()?;
    let shorter_list = format_list_without(names.iter().map(String::as_str).collect(), name)?;
    // The editor needs a Lua directory of kctl. A fixed one will do, because this edit changes only
    // the list.
    let managed_path = ManagedLuaPath::new(Path::new("/opt/kctl"));
    if let Ok(edited) = remove_plugin(&conf, name, &managed_path) {
        return Some((environment, edited));
    }

    // The file cannot be edited automatically, or this was its only plugin. So override its list
    // with the variable, unless this Kong is old enough to have other lists too.
    let has_single_list = matches!(grammar, Grammar::Conf(style) if style.lists == Lists::Plugins);
    if !has_single_list {
        return None;
    }
    environment.insert("KONG_PLUGINS".into(), shorter_list);
    Some((environment, text.to_vec()))
}

/// The text of `conf` without `name` in its list.
pub fn remove_plugin(
    conf: &NodeConf,
    name: &str,
    managed_path: &ManagedLuaPath,
) -> Result<Vec<u8>, Failure> {
    let link_dir = conf.link_dir(managed_path);
    conf.edit(
        &ConfChange {
            remove: [name.to_owned()].into(),
            link_dir,
            ..ConfChange::default()
        },
        managed_path,
    )
}

/// What `kong migrations list` found wrong with the database.
fn parse_migration_trouble(output: &CommandOutput) -> Option<Failure> {
    let words = output.error_message();
    let outstanding = outstanding_migrations(&output.stdout);
    let (code, text) = match output.code {
        Some(0) => return None,
        Some(EXIT_NEEDS_BOOTSTRAP) => (Code::DATABASE_NEEDS_BOOTSTRAP, words.as_str()),
        Some(EXIT_PENDING_MIGRATIONS) if !DueMigrations::parse(&output.stdout).has_new() => {
            (Code::MIGRATIONS_UNFINISHED, outstanding)
        }
        Some(EXIT_PENDING_MIGRATIONS | EXIT_NEW_MIGRATIONS) => {
            (Code::MIGRATIONS_PENDING, outstanding)
        }
        _ if kong_messages::is_about_database(&words) => {
            return Some(Failure::new(Code::DATABASE_UNREACHABLE, quote(&words)));
        }
        // A list that does not load fails here too; the trial reports it.
        _ => {
            tracing::debug!(words, "could not list the migrations");
            return None;
        }
    };

    let lines = text
        .lines()
        .filter(|line| !line.trim().is_empty() && !line.starts_with(phrases::CREATING_PREFIX));
    Some(Failure::new(
        code,
        quote(&lines.take(MAX_QUOTED_LINES).collect::<Vec<_>>().join(" ")),
    ))
}

/// The part of `kong migrations list` about migrations that are left to run.
fn outstanding_migrations(text: &str) -> &str {
    let at = [
        phrases::NEW_MIGRATIONS_HEADING,
        phrases::PENDING_MIGRATIONS_HEADING,
    ]
    .iter()
    .filter_map(|mark| text.find(mark))
    .min();
    at.map_or(text, |at| &text[at..])
}

/// Formats the other names as a value of `plugins`; `None` if `removed` is not among `names`.
fn format_list_without(mut names: Vec<&str>, removed: &str) -> Option<String> {
    if !names.contains(&removed) {
        return None;
    }
    names.retain(|name| *name != removed);
    if names.is_empty() {
        // Kong's word for an empty list.
        names.push("off");
    }
    Some(names.join(","))
}

/// The path from which the names of the doctor's scratch directories are derived.
fn scratch_tag(prefix: &Path) -> std::path::PathBuf {
    prefix.join("doctor")
}

/// Names of the entities in an exported configuration: the top-level `plugins` list has one object
/// each.
fn plugin_names(text: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let mut is_in_plugins = false;
    for line in text.lines() {
        if !line.starts_with([' ', '-', '#']) && !line.is_empty() {
            is_in_plugins = line.trim_end() == "plugins:";
        }
        let item = line.strip_prefix("- ").or_else(|| line.strip_prefix("  "));
        if is_in_plugins && let Some(name) = item.and_then(|item| item.strip_prefix("name:")) {
            names.insert(name.trim().trim_matches(['"', '\'']).to_owned());
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_outstanding_migrations_are_shown() {
        let text = "Executed migrations:\n  core: 000_base\n\n\
             New migrations available:\n  foo: 000_base\n";
        assert_eq!(
            outstanding_migrations(text),
            "New migrations available:\n  foo: 000_base\n"
        );
        assert_eq!(outstanding_migrations("other words"), "other words");
    }

    #[test]
    fn plugin_names_are_read_from_an_export() {
        let text = "_format_version: '3.0'\n\
             services:\n\
             - name: web\n  host: x\n\
             plugins:\n\
             - config:\n    name: inner\n  name: golden\n  enabled: false\n\
             - name: \"acl\"\n  tags: ~\n\
             routes:\n\
             - name: r\n";
        let names: Vec<String> = plugin_names(text).into_iter().collect();
        assert_eq!(names, ["acl", "golden"]);
    }
}
