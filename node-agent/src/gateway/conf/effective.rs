//! Compares the settings that `kong prepare` would render with those that run. In the wrong environment, `prepare`
//! would silently reset a node that takes its settings from the environment to Kong's defaults.
//!
//! The master's own environment cannot be read (nginx overwrites it), so it is inferred. A setting that kong.conf and
//! Kong's defaults do not explain came from the environment, and every command gets it as `KONG_<KEY>`. A line that was
//! edited but never loaded looks the same and is treated the same: the running setting stays, and the difference is
//! reported.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::Path;
use std::time::Duration;

use kctl_conf_editor::kong_conf::{KongConf, ManagedLuaPath, servers};
use kctl_conf_editor::node_conf::NodeConf;
use kctl_shared::codes::Code;
use kctl_shared::nginx::NginxSetting;
use kctl_shared::spec::Failure;
use parking_lot::Mutex;

use super::file::ConfFile;
use super::kong_env::{self, KongEnv, is_ours};
use super::rendered::NginxFiles;
use crate::gateway::WantedPlugins;
use crate::gateway::installation::cli::Cli;
use crate::gateway::process::start_environment::Variables;
use crate::gateway::process::{ProcessId, supervised};
use crate::gateway::scratch::Scratch;

/// Settings that `kong start` of older versions, such as 2.8 and 3.4, overwrites with its `--db-timeout`.
const SET_BY_START: [&str; 3] = [
    "pg_timeout",
    "cassandra_timeout",
    "cassandra_schema_consensus_timeout",
];

/// Environment of Kong's commands beyond PATH and HOME.
pub type Environment = BTreeMap<String, String>;

/// The variable that overrides the setting `key`.
pub fn variable(key: &str) -> String {
    format!("KONG_{}", key.to_uppercase())
}

/// The inferred environment. It is valid while the same master runs.
#[derive(Debug, Default)]
pub struct EnvironmentCache {
    known: Mutex<InferredEnvironment>,
    /// A second caller waits for the result of the first.
    settling: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct InferredEnvironment {
    master: Option<ProcessId>,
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
    pub fn overridden(&self) -> BTreeSet<String> {
        self.known.lock().overridden.clone()
    }

    /// Compares the inferred settings with the visible variables of Kong's start environment.
    pub fn compare(&self, started: &Variables) {
        let mut known = self.known.lock();
        let seen = known
            .keys
            .iter()
            .any(|key| started.contains_key(&variable(key)));
        known.hidden = !seen
            && known
                .keys
                .iter()
                .any(|key| !SET_BY_START.contains(&key.as_str()));
    }

    /// Whether Kong is started with variables that the agent cannot see. KONG_PLUGINS may be one of them.
    pub fn is_hidden(&self) -> bool {
        self.known.lock().hidden
    }

    /// nginx's files as the last [`Self::settle`] rendered them.
    pub fn rendered(&self) -> NginxFiles {
        self.known.lock().rendered.clone()
    }

    /// The environment in which rendering `text` gives the settings that run now.
    ///
    /// # Errors
    /// `EFFECTIVE_CONFIG_DIFFERS` with the names of the settings (values may be secrets); `SECRETS_FROM_ENVIRONMENT`;
    /// `CONF_REFUSED` with Kong's message when Kong rejects `text`.
    pub async fn settle(
        &self,
        renderer: &Renderer<'_>,
        text: &[u8],
        prepared: &KongEnv,
        master: Option<ProcessId>,
    ) -> Result<Environment, Failure> {
        let conf = NodeConf::parse(text, prepared.dialect.grammar)?;
        let fingerprint = fingerprint(&conf, prepared, renderer.cli);

        if let Some(key) = prepared
            .secret_from_environment()
            .filter(|_| !supervised::is_supervised())
        {
            let message = format!(
                "{key} refers to an environment variable that only Kong's supervisor has, so a reload by the agent would lose its value; \
                 reload Kong through the supervisor, or keep the value in kong.conf or another vault"
            );
            return Err(Failure::new(Code::SECRETS_FROM_ENVIRONMENT, message));
        }

        let _one = self.settling.lock().await;
        let mut keys = {
            let mut known = self.known.lock();
            if known.master != master {
                *known = InferredEnvironment {
                    master,
                    ..InferredEnvironment::default()
                };
            }
            if known.fingerprint == Some(fingerprint) {
                return Ok(prepared.as_environment(&known.keys));
            }
            &known.keys - renderer.ours
        };

        let compare =
            async |environment: &Environment| renderer.render(text, environment, prepared).await;
        let (mut left, mut rendered) = compare(&prepared.as_environment(&keys)).await?;
        if !left.is_empty() {
            if !keys.is_empty() {
                (left, _) = compare(&Environment::new()).await?;
            }
            keys = left;
            (left, rendered) = compare(&prepared.as_environment(&keys)).await?;
        }

        if !left.is_empty() {
            let names = left.into_iter().collect::<Vec<_>>().join(", ");
            let message = format!(
                "loading kong.conf would change other settings of the running Kong besides its plugins: {names}; reload Kong by hand once, \
                 or correct these settings"
            );
            return Err(Failure::new(Code::EFFECTIVE_CONFIG_DIFFERS, message));
        }

        let environment = prepared.as_environment(&keys);
        let mut known = self.known.lock();
        known.overridden = keys
            .iter()
            .filter(|k| {
                conf.get(k)
                    .is_some_and(|v| Some(v.as_str()) != prepared.get(k))
            })
            .cloned()
            .collect();
        known.keys = keys;
        known.rendered = rendered;
        known.fingerprint = Some(fingerprint);
        Ok(environment)
    }
}

/// A hash of the template and of all settings except the values that kctl changes, which do not affect the others.
fn fingerprint(conf: &NodeConf, prepared: &KongEnv, cli: &Cli) -> u64 {
    let mut hasher = DefaultHasher::new();
    for settings in [&conf.to_map(), &prepared.values] {
        Vec::from_iter(settings.iter().filter(|(key, _)| !is_ours(key))).hash(&mut hasher);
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
    pub limit: Duration,
    /// Keys of kctl's own lines for nginx, which [`check_nginx`] checks instead.
    pub ours: &'a BTreeSet<String>,
}

impl Renderer<'_> {
    /// Renders `text` into a scratch prefix. Returns the keys whose values differ from the prepared ones, and nginx's files.
    pub async fn render(
        &self,
        text: &[u8],
        environment: &Environment,
        prepared: &KongEnv,
    ) -> Result<(BTreeSet<String>, NginxFiles), Failure> {
        let Self {
            cli,
            prefix,
            limit,
            ours,
        } = *self;
        let scratch = Scratch::for_nginx(prefix, cli)?;
        let there = scratch.prefix();
        let ended = scratch
            .run(cli, &["prepare"], text, environment, limit)
            .await?;
        if !ended.succeeded() {
            return Err(Failure::new(
                Code::CONF_REFUSED,
                ended
                    .quoted()
                    .replace(&*there.to_string_lossy(), &prefix.to_string_lossy()),
            ));
        }
        let here = prepared.get("prefix").map_or(prefix, Path::new);
        let rendered = KongEnv::read(&there, &prepared.dialect)?;
        let mut differences = prepared.differences(here, &rendered, &there);
        differences.retain(|key| !ours.contains(key));
        // `LUA_PATH` shows only in nginx's configuration. Entries that Kong's command itself adds are in both.
        let brought = kong_env::stray_lua_path(&there, rendered.lua_path());
        if kong_env::stray_lua_path(prefix, prepared.lua_path())
            .iter()
            .any(|entry| !brought.contains(entry))
        {
            differences.insert("LUA_PATH (environment)".into());
        }

        let mut files = NginxFiles::read(&there, here);
        for key in ours {
            for value in [prepared.get(key), rendered.get(key)].into_iter().flatten() {
                files.permit(key, value);
            }
        }
        Ok((differences, files))
    }
}

/// Returns an error when `plugins` or `lua_package_path` of the running Kong do not come from kong.conf. An edit would
/// then have no effect, or a wrong one. `ours` are the names that may differ.
///
/// # Errors
/// `ENV_OVERRIDES_CONF`, or `EFFECTIVE_CONFIG_DIFFERS` when the file is newer than the running configuration.
pub fn check_directives(
    conf: &ConfFile,
    prepared: &KongEnv,
    path: &ManagedLuaPath,
    ours: &BTreeSet<String>,
) -> Result<(), Failure> {
    let younger = conf.modified > prepared.modified;
    let expanded = |names: Vec<String>| prepared.dialect.expanded(&names);
    let running = expanded(prepared.plugins()?);
    let written = expanded(conf.conf.plugins()?);
    let lost: Vec<&String> = running
        .difference(&written)
        .filter(|name| !ours.contains(*name))
        .collect();
    let gained: Vec<&String> = written
        .difference(&running)
        .filter(|name| !ours.contains(*name))
        .collect();
    let names = |list: &[&String]| {
        list.iter()
            .map(|n| n.as_str())
            .collect::<Vec<_>>()
            .join(", ")
    };

    if !lost.is_empty() && younger {
        let message = format!(
            "kong.conf was edited after Kong last read it and lacks plugins that run: {}; reload Kong by hand, or list them again",
            names(&lost)
        );
        return Err(Failure::new(Code::EFFECTIVE_CONFIG_DIFFERS, message));
    }

    // A newer file may list more plugins, because the next reload loads them.
    if !lost.is_empty() || (!gained.is_empty() && !younger) {
        let (what, list) = if lost.is_empty() {
            ("lacks", names(&gained))
        } else {
            ("has", names(&lost))
        };
        let message = format!(
            "the running Kong {what} {list}, unlike its kong.conf: KONG_PLUGINS is set in Kong's start environment, so editing the file \
             would have no effect; unset it there"
        );
        return Err(Failure::new(Code::ENV_OVERRIDES_CONF, message));
    }

    if prepared.conf.users_lua_path(path) != conf.conf.users_lua_path(path) {
        let (code, why) = if younger {
            (
                Code::EFFECTIVE_CONFIG_DIFFERS,
                "kong.conf was edited after Kong last read it; reload Kong by hand",
            )
        } else {
            (
                Code::ENV_OVERRIDES_CONF,
                "KONG_LUA_PACKAGE_PATH is set in Kong's start environment; unset it there",
            )
        };
        return Err(Failure::new(
            code,
            format!("the running `lua_package_path` differs from kong.conf: {why}"),
        ));
    }
    Ok(())
}

/// Returns an error when kctl is about to edit `pluginserver_names`, but the running Kong has that list from elsewhere.
///
/// # Errors
/// `ENV_OVERRIDES_CONF`, or `EFFECTIVE_CONFIG_DIFFERS` when the file is newer than the running configuration.
pub fn check_servers(
    file: &ConfFile,
    prepared: &KongEnv,
    wanted: &WantedPlugins,
) -> Result<(), Failure> {
    let (Some(written), Some(running)) = (file.conf.as_conf(), prepared.conf.as_conf()) else {
        return Ok(());
    };
    let only_in = |one: &KongConf, other: &KongConf| {
        let known: BTreeSet<_> = other
            .servers()
            .into_iter()
            .chain(other.replaced_servers().into_values())
            .collect();
        one.servers()
            .into_iter()
            .find(|server| !servers::is_own(server) && !known.contains(server))
    };
    let is_edited = wanted.in_go().next().is_some() || !written.own_servers().is_empty();
    let Some(server) = only_in(running, written)
        .or_else(|| only_in(written, running))
        .filter(|_| is_edited)
    else {
        return Ok(());
    };

    let (code, why) = if file.modified > prepared.modified {
        (
            Code::EFFECTIVE_CONFIG_DIFFERS,
            "the file was edited after Kong last read it; reload Kong by hand",
        )
    } else {
        (
            Code::ENV_OVERRIDES_CONF,
            "KONG_PLUGINSERVER_NAMES is set in Kong's start environment; move it into the file",
        )
    };
    Err(Failure::new(
        code,
        format!("the running Kong and kong.conf differ in the plugin server `{server}`: {why}"),
    ))
}

/// Returns an error when the running Kong has other nginx directives under a key that kctl adds to, and they come
/// neither from kong.conf nor from kctl. They come from Kong's start environment. A line of kctl in the file would have
/// no effect there, or would remove them here.
///
/// Checks only directives that may be repeated. For others, the running value may be Kong's own default.
///
/// # Errors
/// `ENV_OVERRIDES_CONF`, or `EFFECTIVE_CONFIG_DIFFERS` when the file is newer than the running configuration.
pub fn check_nginx(
    conf: &ConfFile,
    prepared: &KongEnv,
    ours: &BTreeSet<NginxSetting>,
) -> Result<(), Failure> {
    let keys: BTreeSet<&str> = ours
        .iter()
        .filter(|s| s.is_repeatable())
        .map(|s| s.key.as_str())
        .collect();
    let explained = &conf.conf.users_nginx() | ours;
    let running = prepared.conf.nginx();
    let foreign = running
        .iter()
        .find(|s| keys.contains(s.key.as_str()) && !explained.contains(*s));
    let Some(setting) = foreign else {
        return Ok(());
    };
    let key = &setting.key;
    let (code, why) = if conf.modified > prepared.modified {
        (
            Code::EFFECTIVE_CONFIG_DIFFERS,
            "the file was edited after Kong last read it; reload Kong by hand".to_owned(),
        )
    } else {
        let variable = variable(key);
        (
            Code::ENV_OVERRIDES_CONF,
            format!("{variable} is set in Kong's start environment; unset it there"),
        )
    };
    Err(Failure::new(
        code,
        format!("the running Kong has `{setting}`, which is not in kong.conf: {why}"),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_that_kong_start_sets_is_no_hidden_variable() {
        let inferred = EnvironmentCache::default();
        for (key, is_hidden) in [("pg_timeout", false), ("pg_host", true)] {
            inferred.known.lock().keys.insert(key.into());
            inferred.compare(&Variables::default());
            assert_eq!(inferred.is_hidden(), is_hidden, "{key}");
        }
    }
}
