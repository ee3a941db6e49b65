//! Tells the settings that kctl manages in kong.conf from those of the user. kctl writes two kinds:
//! the nginx settings that plugins need, and the settings of its servers for Go plugins.

use std::collections::BTreeSet;

use kctl_conf_editor::kong_conf::servers;
use kctl_conf_editor::node_conf::NodeConf;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use crate::wanted::WantedPlugins;

/// The keys whose values may differ from the `running` settings after a change. That change edits
/// kong.conf from `old_conf` to `new_conf`, and takes Kong from the plugins `before` to `wanted`.
pub fn changing_keys(
    running: &NodeConf,
    old_conf: &NodeConf,
    new_conf: &NodeConf,
    before: &WantedPlugins,
    wanted: &WantedPlugins,
) -> BTreeSet<String> {
    let mut keys = &old_conf.own_nginx_keys() | &new_conf.own_nginx_keys();
    for conf in [old_conf, new_conf, running] {
        keys.extend(keys_changed_for_servers(conf));
    }
    let nginx_settings = before.nginx().into_iter().chain(wanted.nginx());
    keys.extend(nginx_settings.map(|setting| setting.key));
    keys.extend(needed_keys_set_by_user(new_conf, wanted, running));
    keys
}

/// The user's settings that kctl changes for its plugin servers: the list of their names, and the
/// settings of each user's server that kctl has replaced.
fn keys_changed_for_servers(conf: &NodeConf) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    let Some(conf) = conf.as_conf() else {
        return keys;
    };
    if conf.servers().iter().any(|server| servers::is_own(server)) {
        keys.insert(servers::NAMES.to_owned());
    }
    for server in conf.replaced_servers().values() {
        keys.extend(servers::SETTINGS.map(|setting| servers::key(server, setting)));
    }
    keys
}

/// The keys of nginx settings that a wanted plugin needs, and that the user has already written
/// into `conf`. Kong may not have loaded these lines yet. A key is left out if loading the user's
/// lines would remove one of its running values.
fn needed_keys_set_by_user(
    conf: &NodeConf,
    wanted: &WantedPlugins,
    running: &NodeConf,
) -> BTreeSet<String> {
    let user_settings = conf.users_nginx();
    let running_settings = running.nginx();
    let mut keys = BTreeSet::new();
    for needed in wanted.listed.values().flat_map(|release| &release.nginx) {
        let keeps_running_values = running_settings
            .iter()
            .filter(|setting| setting.key == needed.key)
            .all(|setting| user_settings.contains(setting));
        if user_settings.contains(needed) && keeps_running_values {
            keys.insert(needed.key.clone());
        }
    }
    keys
}

/// Checks that kong.conf has every wanted nginx setting, and no other in kctl's own lines.
///
/// # Errors
/// `NOT_CONFIGURED`.
pub fn check_nginx_lines(wanted: &WantedPlugins, conf: &NodeConf) -> Result<(), Failure> {
    let wanted_settings = wanted.nginx();
    let settings = conf.nginx();
    let missing = wanted_settings.difference(&settings).next();

    // kctl's line for a key repeats the user's settings for that key. Those are no leftovers.
    let keys_of_own_lines = conf.own_nginx_keys();
    let users_settings = conf.users_nginx();
    let leftover = settings
        .difference(&wanted_settings)
        .filter(|setting| keys_of_own_lines.contains(&setting.key))
        .find(|setting| !users_settings.contains(*setting));
    if let Some(setting) = missing.or(leftover) {
        let message = format!("kong.conf differs from what is wanted in `{setting}`");
        return Err(Failure::new(Code::NOT_CONFIGURED, message));
    }
    Ok(())
}
