//! Tests the node's files with Kong itself: renders, loads and starts them in scratch prefixes, and asks the database.

use std::collections::BTreeSet;
use std::path::Path;

use kctl_conf_editor::dialect::{Dialect, Grammar, PreflightSupport as Tries, ReloadMethod};
use kctl_conf_editor::kong_conf::{ConfChange, Lists, ManagedLuaPath};
use kctl_conf_editor::node_conf::NodeConf;
use kctl_node_agent::gateway::Preflight;
use kctl_node_agent::gateway::conf::effective::Environment;
use kctl_node_agent::gateway::conf::file::ConfFile;
use kctl_node_agent::gateway::conf::kong_env::{self, KongEnv};
use kctl_node_agent::gateway::installation::cli::{Cli, CommandOutput};
use kctl_node_agent::gateway::installation::distribution::Distribution;
use kctl_node_agent::gateway::installation::migrations::DueMigrations;
use kctl_node_agent::gateway::installation::resolve;
use kctl_node_agent::gateway::logs::kong_messages::{self, SAID, quote};
use kctl_node_agent::gateway::logs::subject::subject;
use kctl_node_agent::gateway::scratch::Scratch;
use kctl_node_agent::gateway::scratch::preflight::{self, Checked, Trial};
use kctl_node_agent::guarded;
use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;

use super::KongLocation;
use crate::causes::DATABASE;
use crate::facts::{Facts, LoadFailure, RenderedKeys};
use crate::origin::from_outside;

/// Stop the trials after this many failed plugins, each of which is left out of the next trial.
const MOST_REFUSED: usize = 5;
/// Variables that override the list in the file.
const LISTS: [&str; 2] = ["KONG_PLUGINS", "KONG_CUSTOM_PLUGINS"];

/// The version that Kong reports, and its dialect.
///
/// # Errors
/// `KONG_NOT_FOUND`, `KONG_NOT_RUNNABLE`, `KONG_HANGS`, `KONG_VERSION_UNKNOWN`, `KONG_VERSION_UNSUPPORTED`.
pub async fn version(place: &KongLocation) -> Result<(String, Dialect), Failure> {
    let cli = Cli::new(
        &place.bin,
        place.identity(&place.prefix(Dialect::default().grammar)),
    );
    let ended = cli
        .run(&["version"], &Environment::new(), place.limit)
        .await?;
    if !ended.succeeded() {
        return Err(Failure::new(
            Code::KONG_NOT_RUNNABLE,
            format!("`kong version` failed: {}", ended.quoted()),
        ));
    }
    let mut dialect = Dialect::of(&ended.stdout)?;
    if let Some(own) =
        Distribution::ask(&cli, &place.prefix(dialect.grammar), &dialect, place.limit).await
    {
        dialect.bundled = own.bundled;
    }

    let text = ended.stdout.trim();
    let text = text
        .strip_prefix("Kong")
        .map_or(text, |rest| rest.trim_start_matches([':', ' ']));
    Ok((
        text.strip_prefix("version:")
            .unwrap_or(text)
            .trim()
            .to_owned(),
        dialect,
    ))
}

pub struct Trials<'a> {
    pub place: &'a KongLocation,
    pub cli: &'a Cli,
    pub file: &'a ConfFile,
    pub env: Option<&'a KongEnv>,
    pub progress: &'a (dyn Fn(&str) + Sync),
}

impl Trials<'_> {
    pub async fn run(&self, facts: &mut Facts) {
        if let Err(failure) = self.cli.check_reads(&self.place.conf) {
            facts.untested = Some(failure);
            return;
        }
        if facts.dialect.takes == ReloadMethod::Reload {
            (self.progress)("what Kong makes of kong.conf");
            facts.rendered = Some(self.rendered(facts).await);
            self.rendered_again(facts).await;
            if let Some(Err(failure)) = &facts.rendered {
                facts.untested = (failure.code == Code::KONG_HANGS).then(|| failure.clone());
                // Kong's real user may have the rights that the guessed one lacks.
                if let Some(doubt) = self
                    .cli
                    .identity
                    .doubt()
                    .filter(|_| kong_messages::may_lack_rights(&failure.message))
                {
                    facts.untested = Some(Failure::new(
                        Code::NO_PREFLIGHT,
                        format!("{doubt}, and as that user: {}", failure.message),
                    ));
                    facts.rendered = None;
                }
                return;
            }
        }
        let environment = self.environment(facts);
        if facts.database.used {
            (self.progress)("the database");
            self.database(facts, &environment).await;
        }
        if facts.dialect.trials == Tries::None {
            return;
        }
        (self.progress)("the plugins in a scratch Kong");
        (facts.refused, facts.untested) = self.load(facts, &environment).await;
        if facts.dialect.trials == Tries::BootOnDatabase {
            self.without_database(facts);
            return;
        }
        (self.progress)("the declarative configuration");
        facts.declarative = self.declarative(facts, &environment).await;
    }

    /// If the scratch Kong could not reach the node's database, its errors say nothing about plugins.
    fn without_database(&self, facts: &mut Facts) {
        let about = |r: &LoadFailure| {
            r.plugin.is_none() && kong_messages::is_about_database(&r.failure.message)
        };
        if let Some(refused) = facts.refused.iter().flatten().find(|r| about(r)) {
            facts.database.trouble = Some(Failure::new(
                Code::DATABASE_UNREACHABLE,
                &refused.failure.message,
            ));
            facts.refused = None;
        }
    }

    /// Uses a separate tag, because an agent that starts meanwhile deletes the leftovers under its own tag.
    fn scratch(&self, facts: &Facts) -> Result<Scratch, Failure> {
        Scratch::for_nginx(&tag(&facts.prefix), self.cli)
    }

    async fn prepare(&self, facts: &Facts, text: &[u8]) -> Result<(Scratch, KongEnv), Failure> {
        let scratch = self.scratch(facts)?;
        let there = scratch.prefix();
        let ended = scratch
            .run(
                self.cli,
                &["prepare"],
                text,
                &Environment::new(),
                self.place.limit,
            )
            .await?;
        if !ended.succeeded() {
            let words = ended
                .quoted()
                .replace(&*there.to_string_lossy(), &facts.prefix.to_string_lossy());
            return Err(Failure::new(Code::CONF_REFUSED, words));
        }
        let env = KongEnv::read(&there, &facts.dialect)?;
        Ok((scratch, env))
    }

    async fn rendered(&self, facts: &mut Facts) -> Result<RenderedKeys, Failure> {
        let (scratch, rendered) = self.prepare(facts, &self.file.text).await?;
        if let Some(Ok(prepared)) = &mut facts.prepared {
            // If Kong's executable is a script, it may always set its own `LUA_PATH`.
            let brought = kong_env::stray_lua_path(&scratch.prefix(), rendered.lua_path());
            prepared.leaked.retain(|entry| !brought.contains(entry));
        }
        let differing = self.env.map(|env| {
            let here = env.get("prefix").map_or(facts.prefix.as_path(), Path::new);
            env.differences(here, &rendered, &scratch.prefix())
        });
        Ok(RenderedKeys {
            known: rendered.keys().map(str::to_owned).collect(),
            differing: differing.unwrap_or_default(),
        })
    }

    /// Checks that Kong can render `.kong_env` again, as a reload does.
    async fn rendered_again(&self, facts: &mut Facts) {
        let Some(Ok(rendered)) = &facts.rendered else {
            return;
        };
        let injected = rendered
            .differing
            .iter()
            .any(|key| key.starts_with("nginx_"));
        let Some(env) = self.env.filter(|_| injected) else {
            return;
        };
        let Ok(text) = guarded::read(KongEnv::path(&facts.prefix, &facts.dialect)) else {
            return;
        };
        let refused = self
            .prepare(facts, &text)
            .await
            .err()
            .filter(|f| f.code == Code::CONF_REFUSED)
            .map(|f| f.message.replacen(SAID, "", 1));
        tracing::debug!(
            owner = env.owner.0,
            ?refused,
            "rendered the prepared configuration again"
        );
        if let Some(Ok(prepared)) = &mut facts.prepared {
            prepared.refused = refused;
        }
    }

    /// The environment of the next start of this node, as far as it is known.
    fn environment(&self, facts: &Facts) -> Environment {
        let outside = self
            .env
            .map(|env| env.as_environment(&from_outside(facts)))
            .unwrap_or_default();
        resolve::spelled_out(
            &outside,
            &self.file.text,
            facts.dialect.grammar,
            &facts.directory,
        )
    }

    /// Returns [`Facts::refused`] and [`Facts::untested`].
    async fn load(
        &self,
        facts: &Facts,
        environment: &Environment,
    ) -> (Option<Vec<LoadFailure>>, Option<Failure>) {
        let Some(conf) = facts.conf() else {
            return (None, None);
        };
        let mut refused = Vec::new();
        if conf.unmanaged.is_some()
            || (conf.names.is_empty() && LISTS.iter().all(|l| !environment.contains_key(*l)))
        {
            return (Some(refused), None);
        }

        let mut environment = environment.clone();
        let mut text = self.file.text.clone();
        while refused.len() < MOST_REFUSED {
            let failure = match boot(self.place, self.cli, facts, &environment, &text).await {
                Ok(checked) => return (Some(refused), checked.gap()),
                Err(failure) if preflight::is_inconclusive(&failure.code) => {
                    return ((!refused.is_empty()).then_some(refused), Some(failure));
                }
                Err(failure) => failure,
            };

            let plugin = subject(&failure.message);
            // Leave this plugin out and try the others, which may fail too.
            let rest = plugin
                .as_deref()
                .and_then(|name| without(&environment, &text, name, facts.dialect.grammar));
            refused.push(LoadFailure {
                plugin: plugin.filter(|_| rest.is_some()),
                failure,
            });
            let Some(rest) = rest else { break };
            (environment, text) = rest;
        }
        (Some(refused), None)
    }

    /// Runs a Kong command on the node's own file, in a scratch prefix.
    async fn on_conf(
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
                self.place.limit,
            )
            .await
    }

    async fn database(&self, facts: &mut Facts, environment: &Environment) {
        if let Some(api) = self
            .env
            .filter(|_| facts.is_running())
            .and_then(|env| self.place.admin_api(env))
            && let Err(outage) = api.check_database().await
            && outage.code == Code::DATABASE_UNREACHABLE
        {
            facts.database.trouble = Some(outage);
            return;
        }

        if !facts.dialect.tells_migrations() {
            return;
        }

        facts.database.trouble = match self
            .on_conf(facts, &["migrations", "list"], environment)
            .await
        {
            Ok(ended) => migration_trouble(&ended),
            Err(failure) if failure.code == Code::KONG_HANGS => {
                Some(Failure::new(Code::DATABASE_UNREACHABLE, failure.message))
            }
            Err(failure) => {
                tracing::debug!(%failure, "could not list the migrations");
                None
            }
        };

        let asked = facts.root().is_some()
            || facts
                .database
                .trouble
                .as_ref()
                .is_some_and(|f| DATABASE.contains(&f.code));
        if !asked {
            facts.database.in_use = self.in_use(facts, environment).await;
        }
    }

    /// Reads the plugins in use from the database, for a Kong whose Admin API does not answer.
    async fn in_use(&self, facts: &Facts, environment: &Environment) -> Option<BTreeSet<String>> {
        let scratch = self.scratch(facts).ok()?;
        let file = scratch.output("export.yml");
        let mut environment = environment.clone();
        // Use a list that always loads; the one in the file may not.
        environment.insert("KONG_PLUGINS".into(), "bundled".into());
        let args = ["config", "db_export", &*file.to_string_lossy()];
        let ended = self.on_conf(facts, &args, &environment).await.ok()?;
        if !ended.succeeded() {
            tracing::debug!(words = ended.words(), "could not export the configuration");
            return None;
        }
        Some(plugin_names(&guarded::read_to_string(&file).ok()?))
    }

    async fn declarative(&self, facts: &Facts, environment: &Environment) -> Option<Failure> {
        let conf = facts.conf()?;
        let file = environment
            .get("KONG_DECLARATIVE_CONFIG")
            .or_else(|| conf.values.get("declarative_config"))?;
        if facts.database.used
            || file.is_empty()
            || facts.refused.as_ref().is_some_and(|r| !r.is_empty())
        {
            return None;
        }
        let file = &facts.directory.join(file).to_string_lossy().into_owned();
        if !Path::new(file).is_file() {
            return Some(Failure::new(
                Code::DECLARATIVE_CONFIG_INVALID,
                format!("{file} does not exist"),
            ));
        }
        let ended = self
            .on_conf(facts, &["config", "parse", file], environment)
            .await
            .ok()?;
        let is_about_file = ["declarative", "not enabled", "parsing"]
            .iter()
            .any(|w| ended.words().contains(w));
        (!ended.succeeded() && is_about_file)
            .then(|| Failure::new(Code::DECLARATIVE_CONFIG_INVALID, ended.quoted()))
    }
}

/// Starts a scratch Kong with the kong.conf `text`.
pub async fn boot(
    place: &KongLocation,
    cli: &Cli,
    facts: &Facts,
    environment: &Environment,
    text: &[u8],
) -> Result<Checked, Failure> {
    let prefix = tag(&facts.prefix);
    let trial = Trial {
        cli,
        prefix: &prefix,
        environment,
        how: Preflight::Boot,
        limit: place.limit,
        memory: preflight::MEMORY,
        dialect: facts.dialect.clone(),
        directory: &facts.directory,
        declared: None,
        refitted: None,
        learns: None,
        stored: &[],
        must_start: false,
    };
    trial.load(text).await
}

/// Environment and file with `name` removed from the list; `None` if the list does not contain it.
fn without(
    environment: &Environment,
    text: &[u8],
    name: &str,
    grammar: Grammar,
) -> Option<(Environment, Vec<u8>)> {
    let mut environment = environment.clone();
    // A list in the environment overrides the file in every Kong version.
    if let Some(key) = LISTS.iter().find(|key| environment.contains_key(**key)) {
        let list = environment.get(*key).cloned().unwrap_or_default();
        let names: Vec<&str> = list.split(',').map(str::trim).collect();
        let rest: Vec<&str> = names.iter().copied().filter(|n| *n != name).collect();
        let left = rest.len() < names.len();
        environment.insert((*key).to_owned(), list_of(&rest));
        return left.then(|| (environment, text.to_vec()));
    }
    let conf = NodeConf::parse(text, grammar).ok()?;
    let names = conf.plugins().ok()?;
    if names.iter().all(|n| n != name) {
        return None;
    }
    match (
        remove_plugin(&conf, name, &ManagedLuaPath::new(Path::new("/opt/kctl"))),
        grammar,
    ) {
        (Ok(rest), _) => Some((environment, rest)),
        // The file cannot be edited automatically, or this was its only plugin.
        (Err(_), Grammar::Conf(style)) if style.lists == Lists::Plugins => {
            let rest: Vec<&str> = names
                .iter()
                .map(String::as_str)
                .filter(|n| *n != name)
                .collect();
            environment.insert(LISTS[0].into(), list_of(&rest));
            Some((environment, text.to_vec()))
        }
        (Err(_), _) => None,
    }
}

/// The text of `conf` without `name` in its list.
pub fn remove_plugin(
    conf: &NodeConf,
    name: &str,
    ours: &ManagedLuaPath,
) -> Result<Vec<u8>, Failure> {
    let link_dir = conf.link_dir(ours);
    conf.edit(
        &ConfChange {
            remove: [name.to_owned()].into(),
            link_dir,
            ..ConfChange::default()
        },
        ours,
    )
}

/// What `kong migrations list` found wrong with the database.
fn migration_trouble(ended: &CommandOutput) -> Option<Failure> {
    let words = ended.words();
    let left = left_to_do(&ended.stdout);
    let (code, text) = match ended.code {
        Some(0) => return None,
        Some(3) => (Code::DATABASE_NEEDS_BOOTSTRAP, words.as_str()),
        Some(4) if !DueMigrations::parse(&ended.stdout).has_new() => {
            (Code::MIGRATIONS_UNFINISHED, left)
        }
        Some(4 | 5) => (Code::MIGRATIONS_PENDING, left),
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
        .filter(|line| !line.trim().is_empty() && !line.starts_with("prefix directory"));
    Some(Failure::new(
        code,
        quote(&lines.take(6).collect::<Vec<_>>().join(" ")),
    ))
}

/// The part of `kong migrations list` about migrations that are left to run.
fn left_to_do(text: &str) -> &str {
    let at = ["New migrations", "Pending migrations"]
        .iter()
        .filter_map(|mark| text.find(mark))
        .min();
    at.map_or(text, |at| &text[at..])
}

fn list_of(names: &[&str]) -> String {
    if names.is_empty() {
        "off".to_owned()
    } else {
        names.join(",")
    }
}

fn tag(prefix: &Path) -> std::path::PathBuf {
    prefix.join("doctor")
}

/// Names of the entities in an exported configuration: the top-level `plugins` list has one object each.
fn plugin_names(text: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let mut inside = false;
    for line in text.lines() {
        if !line.starts_with([' ', '-', '#']) && !line.is_empty() {
            inside = line.trim_end() == "plugins:";
        }
        let item = line.strip_prefix("- ").or_else(|| line.strip_prefix("  "));
        if let (true, Some(name)) = (inside, item.and_then(|item| item.strip_prefix("name:"))) {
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
        let text = "Executed migrations:\n  core: 000_base\n\nNew migrations available:\n  foo: 000_base\n";
        assert_eq!(
            left_to_do(text),
            "New migrations available:\n  foo: 000_base\n"
        );
        assert_eq!(left_to_do("other words"), "other words");
    }

    #[test]
    fn plugin_names_are_read_from_an_export() {
        let text = "_format_version: '3.0'\nservices:\n- name: web\n  host: x\nplugins:\n- config:\n    name: inner\n  name: golden\n  \
                    enabled: false\n- name: \"acl\"\n  tags: ~\nroutes:\n- name: r\n";
        let names: Vec<String> = plugin_names(text).into_iter().collect();
        assert_eq!(names, ["acl", "golden"]);
    }
}
