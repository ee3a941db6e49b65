//! Chooses the variables of Kong's master that the agent keeps on disk. A master inherits the whole
//! environment of the shell that has started it, with tokens that have nothing to do with Kong.

use std::collections::BTreeSet;
use std::path::Path;

use kctl_conf_editor::dialect::Dialect;
use kctl_kong_config::secret::signs::list_vault_keys;

use crate::conf::kong_env::KongEnv;
use crate::conf::nginx_conf::includes;
use crate::environment::Variables;
use crate::process::start_environment::READ_BY_KONG;

/// The variables that Kong's commands need in order to run. A final `_` stands for any ending.
const FOR_COMMANDS: [&str; 10] = [
    "KONG_LICENSE_",
    "KONG_LUA_PATH_OVERRIDE",
    "LANG",
    "LC_",
    "LD_",
    "OPENSSL_",
    "PERL5LIB",
    "SSL_CERT_",
    "TMPDIR",
    "TZ",
];

/// Keeps the variables that commands need, that nginx's `env` directives name, and that vaults read.
/// `vault_keys` are the keys in the references of plugins.
pub(super) fn select(
    variables: &Variables,
    prefix: &Path,
    vault_keys: &BTreeSet<String>,
) -> Variables {
    let mut vault_keys = vault_keys.clone();
    if let Ok(settings) = KongEnv::read(prefix, &Dialect::default()) {
        let values = settings.keys().filter_map(|key| settings.get(key));
        vault_keys.extend(values.flat_map(list_vault_keys));
    }
    let directives = includes::read_all(prefix);

    let mut needed = variables.clone();
    needed.retain(|name, _| {
        let is_named = directives
            .iter()
            .any(|it| it.name == "env" && it.first() == name);
        let is_in_vault = vault_keys.iter().any(|key| name.ends_with(key));
        let opens_vault = !vault_keys.is_empty() && READ_BY_KONG.contains(&name.as_str());
        let is_for_commands = FOR_COMMANDS
            .iter()
            .any(|it| it == name || (it.ends_with('_') && name.starts_with(it)));
        is_named || is_in_vault || opens_vault || is_for_commands
    });
    needed
}
