//! Checks that the settings which kctl edits in kong.conf are the ones that the running Kong has.
//!
//! The running settings are read from the output of `kong prepare`. If they differ, the age of the
//! file tells why. A kong.conf that is newer than the prepared configuration has an edit that Kong
//! never loaded. Otherwise a `KONG_*` variable overrides the file, and would override kctl's edit
//! too.

use std::collections::BTreeSet;

use kctl_conf_editor::kong_conf::{KongConf, ManagedLuaPath, servers};
use kctl_protocol::codes::Code;
use kctl_protocol::nginx::NginxSetting;
use kctl_protocol::spec::Failure;
use kctl_reconcile::wanted::WantedPlugins;

use super::file::ConfFile;
use super::kong_env::KongEnv;
use crate::environment::variable;

const UNSET: &str = "unset it there";

/// Returns an error when `plugins` or `lua_package_path` of the running Kong do not come from
/// kong.conf. An edit would then have no effect, or a wrong one. Ignores the plugins in
/// `managed_names`, which kctl itself adds or removes.
///
/// # Errors
/// `ENV_OVERRIDES_CONF`, or `EFFECTIVE_CONFIG_DIFFERS` when the file is newer than the running
/// configuration.
pub fn check_directives(
    file: &ConfFile,
    prepared: &KongEnv,
    path: &ManagedLuaPath,
    managed_names: &BTreeSet<String>,
) -> Result<(), Failure> {
    check_plugins(file, prepared, managed_names)?;
    check_lua_path(file, prepared, path)
}

fn check_plugins(
    file: &ConfFile,
    prepared: &KongEnv,
    managed_names: &BTreeSet<String>,
) -> Result<(), Failure> {
    let running = &prepared.dialect.expand_bundled(&prepared.plugins()?) - managed_names;
    let in_file = &prepared.dialect.expand_bundled(&file.conf.plugins()?) - managed_names;
    let only_running = Vec::from_iter(&running - &in_file);
    let only_in_file = Vec::from_iter(&in_file - &running);

    if file.modified > prepared.modified {
        // A newer file may list more plugins, because the next reload loads them.
        if only_running.is_empty() {
            return Ok(());
        }
        let message = format!(
            "kong.conf was edited after Kong last read it and lacks plugins that run: {}; \
             reload Kong by hand, or list them again",
            only_running.join(", ")
        );
        return Err(Failure::new(Code::EFFECTIVE_CONFIG_DIFFERS, message));
    }

    let difference = if !only_running.is_empty() {
        format!("has {}", only_running.join(", "))
    } else if !only_in_file.is_empty() {
        format!("lacks {}", only_in_file.join(", "))
    } else {
        return Ok(());
    };
    let message = format!(
        "the running Kong {difference}, unlike its kong.conf: KONG_PLUGINS is set in Kong's \
         start environment, so editing the file would have no effect; unset it there"
    );
    Err(Failure::new(Code::ENV_OVERRIDES_CONF, message))
}

fn check_lua_path(
    file: &ConfFile,
    prepared: &KongEnv,
    path: &ManagedLuaPath,
) -> Result<(), Failure> {
    // Compare the paths without kctl's own entries.
    if prepared.conf.users_lua_path(path) == file.conf.users_lua_path(path) {
        return Ok(());
    }
    let (code, why) = explain(file, prepared, "kong.conf", "lua_package_path", UNSET);
    let message = format!("the running `lua_package_path` differs from kong.conf: {why}");
    Err(Failure::new(code, message))
}

/// Returns an error when kctl is about to edit `pluginserver_names`, but the running Kong has that
/// list from elsewhere.
///
/// # Errors
/// `ENV_OVERRIDES_CONF`, or `EFFECTIVE_CONFIG_DIFFERS` when the file is newer than the running
/// configuration.
pub fn check_servers(
    file: &ConfFile,
    prepared: &KongEnv,
    wanted: &WantedPlugins,
) -> Result<(), Failure> {
    // `as_conf` is `None` for the kong.yml of a very old Kong, which has no plugin servers.
    let (Some(in_file), Some(running)) = (file.conf.as_conf(), prepared.conf.as_conf()) else {
        return Ok(());
    };
    // kctl runs a plugin server of its own for each plugin in Go. It edits the list if it needs
    // such a server, or has listed one before.
    let edits_servers = wanted.go_releases().next().is_some() || !in_file.own_servers().is_empty();
    if !edits_servers {
        return Ok(());
    }
    let Some(server) =
        find_extra_server(running, in_file).or_else(|| find_extra_server(in_file, running))
    else {
        return Ok(());
    };

    let remedy = "move it into the file";
    let (code, why) = explain(file, prepared, "the file", "pluginserver_names", remedy);
    let message =
        format!("the running Kong and kong.conf differ in the plugin server `{server}`: {why}");
    Err(Failure::new(code, message))
}

/// Finds a plugin server of the user that is in `conf` but not in `other`. A server does not count
/// if one of kctl's own has taken its place in `other`.
fn find_extra_server(conf: &KongConf, other: &KongConf) -> Option<String> {
    let mut accounted_for = BTreeSet::from_iter(other.servers());
    accounted_for.extend(other.replaced_servers().into_values());
    conf.servers()
        .into_iter()
        .find(|server| !servers::is_own(server) && !accounted_for.contains(server))
}

/// Checks the `nginx_…` keys to which kctl is about to add `managed_settings`. Every directive that
/// the running Kong has under such a key must come from kong.conf or from kctl.
///
/// Any other directive may come from a variable. That variable would override kctl's line at the
/// next start, and a reload by kctl would drop the variable's directives.
///
/// Checks only directives that may be repeated. For others, the running value may be Kong's own
/// default.
///
/// # Errors
/// `ENV_OVERRIDES_CONF`, or `EFFECTIVE_CONFIG_DIFFERS` when the file is newer than the running
/// configuration.
pub fn check_nginx(
    file: &ConfFile,
    prepared: &KongEnv,
    managed_settings: &BTreeSet<NginxSetting>,
) -> Result<(), Failure> {
    let keys: BTreeSet<&str> = managed_settings
        .iter()
        .filter(|setting| setting.is_repeatable())
        .map(|setting| setting.key.as_str())
        .collect();
    let users_settings = file.conf.users_nginx();
    let explained = &users_settings | managed_settings;
    let running = prepared.conf.nginx();
    let foreign = running
        .iter()
        .find(|setting| keys.contains(setting.key.as_str()) && !explained.contains(*setting));
    let Some(setting) = foreign else {
        return Ok(());
    };
    let (code, why) = explain(file, prepared, "the file", &setting.key, UNSET);
    let message = format!("the running Kong has `{setting}`, which is not in kong.conf: {why}");
    Err(Failure::new(code, message))
}

/// Says why the running Kong has another value for `key` than `file`, which the message calls
/// `file_name`. `remedy` is what to do about a variable.
fn explain(
    file: &ConfFile,
    prepared: &KongEnv,
    file_name: &str,
    key: &str,
    remedy: &str,
) -> (Code, String) {
    if file.modified > prepared.modified {
        let why = format!("{file_name} was edited after Kong last read it; reload Kong by hand");
        return (Code::EFFECTIVE_CONFIG_DIFFERS, why);
    }
    let name = variable(key);
    let why = format!("{name} is set in Kong's start environment; {remedy}");
    (Code::ENV_OVERRIDES_CONF, why)
}
