//! Finds the `KONG_…` variables that Kong is started with, as far as they are visible.
//!
//! They override kong.conf at the next start. A running Kong does not show them, because nginx
//! overwrites its environment. So this module reads their sources: the process that started Kong,
//! its systemd unit, and the agent's own environment, which in a container is Kong's too.

use std::collections::BTreeSet;
use std::path::Path;

use kctl_conf_editor::kong_conf::servers;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use kctl_reconcile::wanted::WantedPlugins;

use super::unit::SystemdUnit;
use super::{ProcessTree, supervised};
use crate::environment::{Variables, variable};
use crate::identity::KongIdentity;
use crate::process;

/// Follows the name of a variable in an error.
const OVERRIDES: &str = "is set in Kong's start environment and overrides kong.conf";

/// Variables that Kong's own process reads besides its settings: a licence and the credentials of
/// vaults.
pub(crate) const READ_BY_KONG: [&str; 8] = [
    "KONG_LICENSE_DATA",
    "KONG_LICENSE_PATH",
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AZURE_CLIENT_ID",
    "AZURE_CLIENT_SECRET",
    "GCP_SERVICE_ACCOUNT",
];

/// The `KONG_…` variables of this process.
pub fn own() -> Variables {
    process::utf8_variables(std::env::vars_os())
        .filter(|(key, _)| key.starts_with("KONG_"))
        .collect()
}

/// Variables that the master was started with, as far as its parent and its unit show them.
fn master_variables(tree: &ProcessTree) -> impl Iterator<Item = (String, String)> {
    let mut variables = process::parent_environment(tree.master.pid);
    if let Some(unit) = SystemdUnit::of_process(tree.master.pid) {
        variables.extend(unit.variables());
    }
    variables.into_iter()
}

/// `KONG_…` variables of this process, of the master's parent and of its systemd unit.
pub fn of(tree: Option<&ProcessTree>) -> Variables {
    let mut variables = own();
    // If the agent has started Kong (`kctl node-agent run`), the master's variables were made from
    // kong.conf, so they override nothing.
    if !supervised::is_supervised()
        && let Some(tree) = tree
    {
        variables.extend(master_variables(tree).filter(|(key, _)| key.starts_with("KONG_")));
    }
    variables
}

/// `KONG_…` variables of this process, and of the systemd unit that starts the stopped Kong of
/// `prefix`.
pub fn of_next_start(prefix: &Path) -> Variables {
    let unit = SystemdUnit::of(prefix, None)
        .map(|unit| unit.variables())
        .unwrap_or_default();
    own()
        .into_iter()
        .chain(unit)
        .filter(|(key, _)| key.starts_with("KONG_"))
        .collect()
}

/// Variables that nginx passes from its own environment to Kong's workers: the names in
/// `nginx_main_env` without a value. For `PATH; env TOKEN; env MODE=1`, these are `PATH` and
/// `TOKEN`.
fn passed_to_workers(main_env: &str) -> impl Iterator<Item = &str> {
    let entries = main_env
        .split(';')
        .map(|entry| entry.trim().trim_start_matches("env ").trim());
    entries.filter(|entry| !entry.is_empty() && !entry.contains('='))
}

/// The variables that Kong needs at its start besides its settings. `main_env` is the value of the
/// setting `nginx_main_env`, which names some of them.
///
/// If the agent is root and Kong is not, the values come from Kong's own environment. Kong's user
/// can edit that setting, and could otherwise use it to read root's variables.
pub fn restart_variables(main_env: &str, identity: &KongIdentity) -> Variables {
    let worker_variables: Vec<&str> = passed_to_workers(main_env).collect();
    let needed = |key: &str| worker_variables.contains(&key) || READ_BY_KONG.contains(&key);
    let mut variables = if identity.rights.drops_root() {
        identity.variables.clone()
    } else {
        process::utf8_variables(std::env::vars_os()).collect()
    };
    variables.retain(|key, _| needed(key));
    variables
}

/// Returns an error when a Kong that this process starts would lack variables that the running one
/// was started with.
///
/// # Errors
/// `RESTART_LOSES_ENVIRONMENT`.
pub fn check_can_restart(
    tree: Option<&ProcessTree>,
    main_env: &str,
    identity: &KongIdentity,
) -> Result<(), Failure> {
    let mut needed: BTreeSet<String> = passed_to_workers(main_env).map(str::to_owned).collect();
    if let Some(tree) = tree {
        let names = master_variables(tree).map(|(name, _)| name);
        needed.extend(names.filter(|name| READ_BY_KONG.contains(&name.as_str())));
    }

    let available = restart_variables(main_env, identity);
    let missing: Vec<String> = needed
        .into_iter()
        .filter(|key| !available.contains_key(key))
        .collect();
    if missing.is_empty() {
        return Ok(());
    }
    let message = format!(
        "Kong was started with {}, which the agent does not have; \
         a restart by the agent would lose it",
        missing.join(", ")
    );
    Err(Failure::new(Code::RESTART_LOSES_ENVIRONMENT, message))
}

/// Returns an error when a variable would override, at Kong's next start, a line of kong.conf that
/// the `wanted` plugins need.
///
/// # Errors
/// `ENV_OVERRIDES_CONF`.
pub fn check_no_override(variables: &Variables, wanted: &WantedPlugins) -> Result<(), Failure> {
    // Without a plugin for the setting `plugins`, kctl needs no line in kong.conf.
    if wanted.listed.is_empty() {
        return Ok(());
    }

    if let Some(value) = variables.get("KONG_PLUGINS") {
        check_lists_all_plugins(value, wanted)?;
    }

    // kctl writes these settings into kong.conf, so a variable with any value would hide its edits.
    let mut forbidden = vec!["KONG_LUA_PACKAGE_PATH".to_owned()];
    forbidden.extend(wanted.nginx().iter().map(|setting| variable(&setting.key)));
    if wanted.go_releases().next().is_some() {
        // Plugins in Go also need the setting `pluginserver_names`.
        forbidden.push(variable(servers::NAMES));
    }
    match forbidden
        .into_iter()
        .find(|key| variables.contains_key(key))
    {
        Some(key) => Err(Failure::new(
            Code::ENV_OVERRIDES_CONF,
            format!("{key} {OVERRIDES}; unset it there"),
        )),
        None => Ok(()),
    }
}

/// Checks that the `value` of `KONG_PLUGINS` has every wanted plugin.
fn check_lists_all_plugins(value: &str, wanted: &WantedPlugins) -> Result<(), Failure> {
    let is_listed = |plugin: &str| value.split(',').any(|name| name.trim() == plugin);
    let missing: Vec<&str> = wanted
        .listed
        .keys()
        .map(|plugin| plugin.as_str())
        .filter(|plugin| !is_listed(plugin))
        .collect();
    if missing.is_empty() {
        return Ok(());
    }

    let names = missing.join(",");
    let corrected = if value.is_empty() {
        names.clone()
    } else {
        format!("{value},{names}")
    };
    let message = format!(
        "KONG_PLUGINS {OVERRIDES}: Kong's next start would drop {names}; \
         unset it there, or set KONG_PLUGINS={corrected}"
    );
    Err(Failure::new(Code::ENV_OVERRIDES_CONF, message))
}

#[cfg(test)]
mod tests {
    use kctl_protocol::digest::Digest;
    use kctl_protocol::name::PluginName;
    use kctl_protocol::spec::ReleaseRef;

    use super::*;

    #[test]
    fn a_restart_that_would_lose_a_variable_is_refused() {
        let refused = check_can_restart(
            None,
            "PATH; env KCTL_NOWHERE; env GIVEN=1",
            &KongIdentity::own(),
        )
        .unwrap_err();
        assert!(refused.message.contains("with KCTL_NOWHERE,"), "{refused}");
        assert_eq!(
            check_can_restart(None, "PATH", &KongIdentity::own()),
            Ok(())
        );
        assert!(restart_variables("PATH", &KongIdentity::own()).contains_key("PATH"));
    }

    #[test]
    fn a_variable_that_would_drop_a_plugin_is_reported_with_its_fix() {
        let release = ReleaseRef::new("1.0.0", Digest::of(b""));
        let wanted = WantedPlugins {
            listed: [(PluginName::parse("hello").unwrap(), release)].into(),
            ..WantedPlugins::default()
        };
        let only_variable =
            |key: &str, value: &str| Variables::from([(key.to_owned(), value.to_owned())]);
        let failure =
            check_no_override(&only_variable("KONG_PLUGINS", "bundled"), &wanted).unwrap_err();
        assert!(
            failure.message.ends_with("KONG_PLUGINS=bundled,hello"),
            "{failure}"
        );
        assert_eq!(
            check_no_override(&only_variable("KONG_PLUGINS", "bundled, hello"), &wanted),
            Ok(())
        );
        assert!(
            check_no_override(&only_variable("KONG_LUA_PACKAGE_PATH", "/x/?.lua"), &wanted)
                .is_err()
        );
        assert_eq!(
            check_no_override(
                &only_variable("KONG_LUA_PACKAGE_PATH", "/x/?.lua"),
                &WantedPlugins::default()
            ),
            Ok(())
        );
        assert_eq!(
            check_no_override(&only_variable("KONG_PG_HOST", "db"), &wanted),
            Ok(())
        );
    }
}
