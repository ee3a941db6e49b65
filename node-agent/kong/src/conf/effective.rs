//! Compares the settings that `kong prepare` would render with those that run. In the wrong
//! environment, `prepare` would silently reset a node that takes its settings from the environment
//! to Kong's defaults.
//!
//! The master's own environment cannot be read (nginx overwrites it), so it is inferred. A setting
//! that kong.conf and Kong's defaults do not explain came from the environment, and every command
//! gets it as `KONG_<KEY>`. A line that was edited but never loaded looks the same and is treated
//! the same: the running setting stays, and the difference is reported.
//!
//! [`EnvironmentCache::infer`] finds these settings by *rendering*: it runs `kong prepare` in a
//! temporary prefix, and compares the result with the *prepared* settings of the real prefix.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::Path;
use std::time::Duration;

use kctl_conf_editor::node_conf::NodeConf;
use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;
use parking_lot::Mutex;

use super::kong_env::{self, KongEnv, is_managed_key};
use super::rendered::NginxFiles;
use crate::environment::{Environment, Variables, variable};
use crate::installation::cli::Cli;
use crate::process::{ProcessId, supervised};
use crate::scratch::Scratch;

/// Settings that `kong start` of older versions, such as 2.8 and 3.4, overwrites with its
/// `--db-timeout`.
const SET_BY_START: [&str; 3] = [
    "pg_timeout",
    "cassandra_timeout",
    "cassandra_schema_consensus_timeout",
];

/// The inferred environment. It is valid while the same master runs.
#[derive(Debug, Default)]
pub struct EnvironmentCache {
    inferred: Mutex<InferredEnvironment>,
    /// A second caller waits for the result of the first.
    inference_lock: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct InferredEnvironment {
    master: Option<ProcessId>,
    /// The settings that came from variables.
    keys: BTreeSet<String>,
    /// Fingerprint of the settings that were last compared and found equal.
    fingerprint: Option<u64>,
    /// Keys whose value in kong.conf is not the running one.
    overridden: BTreeSet<String>,
    /// Settings come from variables, and the agent can see none of them.
    hidden: bool,
    /// nginx's files for the settings of `fingerprint`.
    rendered: NginxFiles,
}

impl EnvironmentCache {
    /// Keys whose value in kong.conf is not the running one.
    pub fn overridden_keys(&self) -> BTreeSet<String> {
        self.inferred.lock().overridden.clone()
    }

    /// Updates [`Self::is_hidden`]. `start_variables` are the variables of Kong that the agent can
    /// see.
    pub fn record_visibility(&self, start_variables: &Variables) {
        let mut inferred = self.inferred.lock();
        let is_any_visible = inferred
            .keys
            .iter()
            .any(|key| start_variables.contains_key(&variable(key)));
        // A setting that `kong start` overwrites differs from kong.conf even without a variable.
        let needs_variables = inferred
            .keys
            .iter()
            .any(|key| !SET_BY_START.contains(&key.as_str()));
        inferred.hidden = needs_variables && !is_any_visible;
    }

    /// Whether Kong is started with variables that the agent cannot see. KONG_PLUGINS may be one of
    /// them.
    pub fn is_hidden(&self) -> bool {
        self.inferred.lock().hidden
    }

    /// nginx's files as the last [`Self::infer`] rendered them.
    pub fn rendered(&self) -> NginxFiles {
        self.inferred.lock().rendered.clone()
    }

    /// The environment in which rendering `text` gives the settings that run now.
    ///
    /// # Errors
    /// `EFFECTIVE_CONFIG_DIFFERS` with the names of the settings (values may be secrets);
    /// `SECRETS_FROM_ENVIRONMENT`; `CONF_REFUSED` with Kong's message when Kong rejects `text`.
    pub async fn infer(
        &self,
        renderer: &Renderer<'_>,
        text: &[u8],
        prepared: &KongEnv,
        master: Option<ProcessId>,
    ) -> Result<Environment, Failure> {
        let conf = NodeConf::parse(text, prepared.dialect.grammar)?;
        let fingerprint = fingerprint(&conf, prepared, renderer.cli);

        // An agent in Kong's container (*supervised*) has Kong's variables. Any other lacks them.
        if !supervised::is_supervised()
            && let Some(key) = prepared.secret_from_environment()
        {
            let message = format!(
                "{key} refers to an environment variable that only Kong's supervisor has, so a \
                 reload by the agent would lose its value; \
                 reload Kong through the supervisor, or keep the value in kong.conf or another \
                 vault"
            );
            return Err(Failure::new(Code::SECRETS_FROM_ENVIRONMENT, message));
        }

        // Reuse the last result if nothing has changed. Otherwise, guess that the same settings
        // come from variables as last time, apart from those that kctl now writes itself.
        let _inference_guard = self.inference_lock.lock().await;
        let previous_keys = {
            let mut inferred = self.inferred.lock();
            if inferred.master != master {
                *inferred = InferredEnvironment {
                    master,
                    ..InferredEnvironment::default()
                };
            }
            if inferred.fingerprint == Some(fingerprint) {
                return Ok(prepared.as_environment(&inferred.keys));
            }
            &inferred.keys - renderer.managed_keys
        };

        let (keys, rendered) = renderer
            .find_variable_keys(text, prepared, previous_keys)
            .await?;
        let environment = prepared.as_environment(&keys);

        let mut inferred = self.inferred.lock();
        inferred.overridden = keys
            .iter()
            .filter(|key| {
                conf.get(key)
                    .is_some_and(|value| Some(value.as_str()) != prepared.get(key))
            })
            .cloned()
            .collect();
        inferred.keys = keys;
        inferred.rendered = rendered;
        inferred.fingerprint = Some(fingerprint);
        Ok(environment)
    }
}

/// A hash of the template and of all settings except the values that kctl changes, which do not
/// affect the others.
fn fingerprint(conf: &NodeConf, prepared: &KongEnv, cli: &Cli) -> u64 {
    let mut hasher = DefaultHasher::new();
    for settings in [&conf.to_map(), &prepared.values] {
        Vec::from_iter(settings.iter().filter(|(key, _)| !is_managed_key(key))).hash(&mut hasher);
    }
    cli.template_path()
        .and_then(|path| cli.identity.rights.read(path).ok())
        .unwrap_or_default()
        .hash(&mut hasher);
    hasher.finish()
}

/// Renders a configuration with Kong's own command line, without changing the running Kong.
#[derive(Clone, Copy, Debug)]
pub struct Renderer<'a> {
    pub cli: &'a Cli,
    /// Prefix of the running Kong.
    pub prefix: &'a Path,
    /// Time limit for one command.
    pub timeout: Duration,
    /// Keys of kctl's own lines for nginx. They may differ; [`super::overrides`] checks them
    /// instead.
    pub managed_keys: &'a BTreeSet<String>,
}

impl Renderer<'_> {
    /// Finds the settings that must be passed as variables, so that `text` renders like `prepared`.
    /// Tries `guess` first. Returns their keys, and nginx's files as rendered with them.
    async fn find_variable_keys(
        &self,
        text: &[u8],
        prepared: &KongEnv,
        guess: BTreeSet<String>,
    ) -> Result<(BTreeSet<String>, NginxFiles), Failure> {
        let (differences, files) = self
            .render(text, &prepared.as_environment(&guess), prepared)
            .await?;
        if differences.is_empty() {
            return Ok((guess, files));
        }

        // The guess was wrong. Each setting that differs without any variables must have come from
        // a variable.
        let keys = if guess.is_empty() {
            // The run above had no variables.
            differences
        } else {
            let (differences, _) = self.render(text, &Environment::new(), prepared).await?;
            differences
        };

        // Confirm that passing these settings as variables removes all differences.
        let (unexplained, files) = self
            .render(text, &prepared.as_environment(&keys), prepared)
            .await?;
        if unexplained.is_empty() {
            return Ok((keys, files));
        }

        let names = Vec::from_iter(unexplained).join(", ");
        let message = format!(
            "loading kong.conf would change other settings of the running Kong besides its \
             plugins: {names}; reload Kong by hand once, or correct these settings"
        );
        Err(Failure::new(Code::EFFECTIVE_CONFIG_DIFFERS, message))
    }

    /// Renders `text` into a scratch prefix. Returns the keys whose values differ from the prepared
    /// ones, and nginx's files.
    pub async fn render(
        &self,
        text: &[u8],
        environment: &Environment,
        prepared: &KongEnv,
    ) -> Result<(BTreeSet<String>, NginxFiles), Failure> {
        let Self {
            cli,
            prefix,
            timeout,
            managed_keys,
        } = *self;
        let scratch = Scratch::for_nginx(prefix, cli)?;
        let scratch_prefix = scratch.prefix();
        let output = scratch
            .run(cli, &["prepare"], text, environment, timeout)
            .await?;
        if !output.succeeded() {
            return Err(Failure::new(
                Code::CONF_REFUSED,
                output.failure_reason().replace(
                    &*scratch_prefix.to_string_lossy(),
                    &prefix.to_string_lossy(),
                ),
            ));
        }

        let real_prefix = prepared.get("prefix").map_or(prefix, Path::new);
        let rendered = KongEnv::read(&scratch_prefix, &prepared.dialect)?;
        let mut differences = prepared.differences(real_prefix, &rendered, &scratch_prefix);
        differences.retain(|key| !managed_keys.contains(key));

        // The variable `LUA_PATH` leaves no trace in `.kong_env`, only in nginx's configuration.
        // Ignore the entries that Kong's executable adds itself, which the scratch prefix has too.
        let added_by_command =
            kong_env::extra_lua_path_entries(&scratch_prefix, rendered.lua_path());
        if kong_env::extra_lua_path_entries(prefix, prepared.lua_path())
            .iter()
            .any(|entry| !added_by_command.contains(entry))
        {
            differences.insert("LUA_PATH (environment)".into());
        }

        // The directives of kctl's own lines may differ, with their old or their new value.
        let mut files = NginxFiles::read(&scratch_prefix, real_prefix);
        for key in managed_keys {
            for value in [prepared.get(key), rendered.get(key)].into_iter().flatten() {
                files.permit(key, value);
            }
        }
        Ok((differences, files))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_that_kong_start_sets_is_no_hidden_variable() {
        let cache = EnvironmentCache::default();
        for (key, is_hidden) in [("pg_timeout", false), ("pg_host", true)] {
            cache.inferred.lock().keys.insert(key.into());
            cache.record_visibility(&Variables::default());
            assert_eq!(cache.is_hidden(), is_hidden, "{key}");
        }
    }
}
