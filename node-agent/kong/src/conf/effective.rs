//! Compares the settings that `kong prepare` would render with those that run. In the wrong
//! environment, `prepare` would silently reset a node that takes its settings from the environment
//! to Kong's defaults.
//!
//! The agent cannot always read the variables of Kong's master, so it infers them. A setting
//! that kong.conf and Kong's defaults do not explain came from the environment, and every command
//! gets it as `KONG_<KEY>`. A line that was edited but never loaded looks the same and is treated
//! the same: the running setting stays, and the difference is reported.
//!
//! [`EnvironmentCache::infer`] finds these settings by running `kong prepare` in a temporary
//! prefix, and comparing the result with `prepared`, the `.kong_env` of the real prefix.

mod renderer;

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use kctl_conf_editor::node_conf::NodeConf;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use parking_lot::Mutex;

use super::kong_env::{KongEnv, is_managed_key};
use super::rendered::NginxFiles;
use crate::environment::{Environment, variable};
use crate::installation::cli::KongCli;
use crate::process::{ProcessId, supervised};
pub use renderer::Renderer;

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
    /// Held during an inference, so that a second caller waits and reuses its result.
    inference_lock: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct InferredEnvironment {
    master: Option<ProcessId>,
    /// The settings that came from variables.
    variable_keys: BTreeSet<String>,
    /// The hash of the inputs of the last inference. While it stays the same, the result is reused.
    fingerprint: Option<u64>,
    /// Keys whose value in kong.conf is not the running one.
    overridden: BTreeSet<String>,
    /// The `variable_keys` of this master's first inference. Only these suggest a variable at
    /// Kong's start. A later key may be a deleted line, whose value `kong reload` has kept.
    start_keys: Option<BTreeSet<String>>,
    /// The result of [`EnvironmentCache::hidden_keys`].
    hidden: Vec<String>,
    /// nginx's files for the settings of `fingerprint`.
    rendered: NginxFiles,
}

impl InferredEnvironment {
    fn set_variable_keys(&mut self, keys: BTreeSet<String>) {
        if self.start_keys.is_none() {
            self.start_keys = Some(keys.clone());
        }
        self.variable_keys = keys;
    }

    /// A new master may have been started with other variables.
    fn reset_if_restarted(&mut self, master: Option<ProcessId>) {
        if self.master != master {
            *self = Self {
                master,
                ..Self::default()
            };
        }
    }
}

impl EnvironmentCache {
    /// Keys whose value in kong.conf is not the running one.
    pub fn overridden_keys(&self) -> BTreeSet<String> {
        self.inferred.lock().overridden.clone()
    }

    /// Updates [`Self::hidden_keys`]. `start_variables` is what the agent could read of the
    /// environment that Kong was started in. If they explain even one inferred setting, the agent
    /// sees that environment, and nothing is hidden.
    pub fn record_visibility(&self, start_variables: &Environment) {
        let mut inferred = self.inferred.lock();
        let is_any_visible = inferred
            .variable_keys
            .iter()
            .any(|key| start_variables.contains_key(&variable(key)));
        if is_any_visible {
            inferred.hidden.clear();
            return;
        }
        // A setting that `kong start` overwrites differs from kong.conf even without a variable.
        let hidden = inferred
            .start_keys
            .iter()
            .flatten()
            .filter(|key| inferred.variable_keys.contains(*key))
            .filter(|key| !SET_BY_START.contains(&key.as_str()))
            .cloned()
            .collect();
        inferred.hidden = hidden;
    }

    /// The settings that seem to come from variables at Kong's start which the agent cannot see. If
    /// there are any, an unseen `KONG_PLUGINS` may override kong.conf too.
    pub fn hidden_keys(&self) -> Vec<String> {
        self.inferred.lock().hidden.clone()
    }

    /// nginx's files as the last [`Self::infer`] rendered them.
    pub fn rendered(&self) -> NginxFiles {
        self.inferred.lock().rendered.clone()
    }

    /// The environment in which the kong.conf `text` renders to the settings that run now.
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

        check_secrets_survive_reload(prepared)?;

        let _inference_guard = self.inference_lock.lock().await;
        let guessed_keys = {
            let mut inferred = self.inferred.lock();
            inferred.reset_if_restarted(master);
            if inferred.fingerprint == Some(fingerprint) {
                // No setting has changed since the last inference.
                return Ok(prepared.as_environment(&inferred.variable_keys));
            }
            // Guess the same keys as last time, except the `nginx_*` keys that kctl now writes.
            &inferred.variable_keys - renderer.managed_keys
        };

        let (keys, rendered) = renderer
            .find_variable_keys(text, prepared, guessed_keys)
            .await?;
        let environment = prepared.as_environment(&keys);

        let mut inferred = self.inferred.lock();
        inferred.overridden = find_overridden_keys(&keys, &conf, prepared);
        inferred.set_variable_keys(keys);
        inferred.rendered = rendered;
        inferred.fingerprint = Some(fingerprint);
        Ok(environment)
    }
}

/// Fails if a setting is a `{vault://env/…}` reference that the agent's commands cannot resolve.
fn check_secrets_survive_reload(prepared: &KongEnv) -> Result<(), Failure> {
    // An agent in Kong's container has Kong's variables. Any other lacks them.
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
    Ok(())
}

/// Those of `keys` that kong.conf sets to another value than the running one.
fn find_overridden_keys(
    keys: &BTreeSet<String>,
    conf: &NodeConf,
    prepared: &KongEnv,
) -> BTreeSet<String> {
    let mut overridden = BTreeSet::new();
    for key in keys {
        if let Some(value) = conf.get(key)
            && prepared.get(key) != Some(value.as_str())
        {
            overridden.insert(key.clone());
        }
    }
    overridden
}

/// A hash of the template and of all settings except kctl's own, such as `plugins` and
/// `lua_package_path`, which do not affect the others.
fn fingerprint(conf: &NodeConf, prepared: &KongEnv, cli: &KongCli) -> u64 {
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

#[cfg(test)]
mod tests {
    use super::*;

    fn find_hidden(inferences: &[&[&str]]) -> Vec<String> {
        let cache = EnvironmentCache::default();
        for keys in inferences {
            let keys = keys.iter().map(|key| (*key).to_owned()).collect();
            cache.inferred.lock().set_variable_keys(keys);
        }
        cache.record_visibility(&Environment::default());
        cache.hidden_keys()
    }

    #[test]
    fn a_timeout_that_kong_start_sets_is_no_hidden_variable() {
        assert_eq!(find_hidden(&[&["pg_host", "pg_timeout"]]), ["pg_host"]);
    }

    #[test]
    fn a_line_that_is_deleted_while_kong_runs_is_no_hidden_variable() {
        assert!(find_hidden(&[&[], &["log_level"]]).is_empty());
    }
}
