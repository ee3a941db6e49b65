//! Names in Kong's list of plugins: custom plugins, Kong's own, and `bundled`, which stands for all of Kong's own.

use std::collections::BTreeSet;

use kctl_conf_editor::dialect::{Dialect, KongVersion};
use kctl_conf_editor::kong_conf::names_meant;
use kctl_conf_editor::node_conf::NodeConf;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::{BUNDLED, PluginName, comes_with};

use super::flags;
use crate::cli::{ConfEditArgs, ConfFileArgs};
use crate::fail::Outcome;

/// The valid names of `args`. `verb` is the subcommand, for the hint.
pub fn checked(verb: &str, args: &ConfEditArgs) -> Outcome<BTreeSet<String>> {
    let names: Result<BTreeSet<String>, Fault> = args
        .names
        .iter()
        .map(|name| check(name).map(|()| name.clone()))
        .collect();
    Ok(names.map_err(|error| {
        let meant = names_meant(&args.names.join(" "));
        let valid = !meant.is_empty() && meant.iter().all(|name| check(name).is_ok());
        let hint = match valid {
            true => format!("kctl conf {verb} {} {}", meant.join(" "), flags(&args.file)),
            false => format!("kctl explain {}", error.code),
        };
        error.hint(hint)
    })?)
}

fn check(name: &str) -> Result<(), Fault> {
    let plain = |name: &str| match PluginName::parse(name) {
        Err(error) if error.code != Code::PLUGIN_BUNDLED => Err(error),
        _ => Ok(()),
    };
    // `acme.stamp` is kong/plugins/acme/stamp.
    let in_folder = || name.contains('.') && name.split('.').all(|part| plain(part).is_ok());
    if name == "bundled" || in_folder() {
        Ok(())
    } else {
        plain(name)
    }
}

/// Fails if a plugin to remove is only listed as a part of `bundled`: Kong cannot leave out a single one of those.
pub fn refuse_bundled(args: &ConfFileArgs, conf: &NodeConf, remove: &BTreeSet<String>) -> Outcome {
    let listed = conf.plugins().unwrap_or_default();
    let Some(name) = remove
        .iter()
        .find(|name| !listed.contains(name) && is_in_bundled(args, &listed, name))
    else {
        return Ok(());
    };
    let all = BUNDLED
        .iter()
        .map(|(name, _)| (*name).to_owned())
        .filter(|name| comes_with(name, version(args)));
    let others = listed.iter().filter(|name| *name != "bundled").cloned();
    let kept: Vec<String> = all
        .chain(others)
        .filter(|name| !remove.contains(name))
        .collect();
    let message = format!(
        "{} loads `{name}` as a part of `bundled`, which stands for all plugins that come with Kong",
        args.conf.display()
    );
    Err(Fault::new(Code::PLUGIN_IN_BUNDLED, message)
        .hint(format!(
            "replace `bundled` with the plugins to keep: plugins = {}",
            kept.join(",")
        ))
        .into())
}

/// A warning for each removed name that `bundled` still includes.
pub fn still_loaded(
    args: &ConfFileArgs,
    conf: &NodeConf,
    removed: &BTreeSet<String>,
) -> Vec<String> {
    let listed = conf.plugins().unwrap_or_default();
    let there = removed
        .iter()
        .filter(|name| is_in_bundled(args, &listed, name));
    there
        .map(|name| format!("Kong still loads `{name}`, which is a part of `bundled`"))
        .collect()
}

fn is_in_bundled(args: &ConfFileArgs, listed: &[String], name: &str) -> bool {
    listed.iter().any(|listed| listed == "bundled") && comes_with(name, version(args))
}

/// Major and minor version from `--kong`; without it, those of the newest Kong.
fn version(args: &ConfFileArgs) -> (u16, u16) {
    let said = args
        .kong
        .as_deref()
        .and_then(|version| KongVersion::parse(version).ok());
    said.unwrap_or(Dialect::default().version).line()
}
