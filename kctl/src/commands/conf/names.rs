//! Names in Kong's list of plugins: custom plugins, Kong's own, and `bundled`, which stands for all
//! of Kong's own.

use std::collections::BTreeSet;

use kctl_client::CommandOutcome;
use kctl_conf_editor::dialect::{Dialect, KongVersion};
use kctl_conf_editor::kong_conf::intended_names;
use kctl_conf_editor::node_conf::NodeConf;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{BUNDLED, PluginName, is_bundled_in};
use kctl_protocol::spelling::did_you_mean;

use super::format_file_options;
use crate::cli::{ConfEditArgs, ConfFileArgs};

/// Validates the names on the command line. `verb` is the subcommand, for the hint.
pub fn validate(verb: &str, args: &ConfEditArgs) -> CommandOutcome<BTreeSet<String>> {
    for name in &args.names {
        check_name(name).map_err(|error| add_hint(error, verb, args))?;
    }
    Ok(args.names.iter().cloned().collect())
}

/// The user may have pasted a list such as `a,b`. Then the hint has the corrected command.
fn add_hint(error: Fault, verb: &str, args: &ConfEditArgs) -> Fault {
    let intended_names = intended_names(&args.names.join(" "));
    let can_correct =
        !intended_names.is_empty() && intended_names.iter().all(|name| check_name(name).is_ok());
    let hint = if can_correct {
        format!(
            "kctl conf {verb} {} {}",
            intended_names.join(" "),
            format_file_options(&args.file)
        )
    } else {
        format!("kctl explain {}", error.code)
    };
    error.hint(hint)
}

fn check_name(name: &str) -> Result<(), Fault> {
    // Kong allows dots in a name: it loads `acme.stamp` from kong/plugins/acme/stamp.
    let is_nested =
        name.contains('.') && name.split('.').all(|part| check_plain_name(part).is_ok());
    if name == "bundled" || is_nested {
        Ok(())
    } else {
        check_plain_name(name)
    }
}

/// Unlike an install, the list may name Kong's own plugins.
fn check_plain_name(name: &str) -> Result<(), Fault> {
    match PluginName::parse(name) {
        Err(error) if error.code != Code::PLUGIN_BUNDLED => Err(error),
        _ => Ok(()),
    }
}

/// Fails if a plugin to remove is only listed as a part of `bundled`: Kong cannot leave out a
/// single one of those.
pub fn ensure_not_only_bundled(
    args: &ConfFileArgs,
    conf: &NodeConf,
    remove: &BTreeSet<String>,
) -> CommandOutcome {
    let listed = conf.plugins().unwrap_or_default();
    let Some(name) = remove
        .iter()
        .find(|name| !listed.contains(name) && is_loaded_via_bundled(args, &listed, name))
    else {
        return Ok(());
    };
    let kept = list_plugins_to_keep(args, &listed, remove);
    let message = format!(
        "{} loads `{name}` as a part of `bundled`, \
         which stands for all plugins that come with Kong",
        args.conf.display()
    );
    Err(Fault::new(Code::PLUGIN_IN_BUNDLED, message)
        .hint(format!(
            "replace `bundled` with the plugins to keep: plugins = {}",
            kept.join(",")
        ))
        .into())
}

/// Spells out `bundled` in `listed`, and leaves out the names in `remove`.
fn list_plugins_to_keep(
    args: &ConfFileArgs,
    listed: &[String],
    remove: &BTreeSet<String>,
) -> Vec<String> {
    let bundled_plugins = BUNDLED
        .iter()
        .map(|(name, _)| (*name).to_owned())
        .filter(|name| is_bundled_in(name, kong_version(args)));
    let custom_plugins = listed.iter().filter(|name| *name != "bundled").cloned();
    bundled_plugins
        .chain(custom_plugins)
        .filter(|name| !remove.contains(name))
        .collect()
}

/// A warning for each removed name that `bundled` still includes.
pub fn still_loaded_warnings(
    args: &ConfFileArgs,
    conf: &NodeConf,
    removed: &BTreeSet<String>,
) -> Vec<String> {
    let listed = conf.plugins().unwrap_or_default();
    removed
        .iter()
        .filter(|name| is_loaded_via_bundled(args, &listed, name))
        .map(|name| format!("Kong still loads `{name}`, which is a part of `bundled`"))
        .collect()
}

/// Warns of each name to remove that the list lacks, if the list has a similar one.
pub fn warn_of_misspelt(conf: &NodeConf, remove: &BTreeSet<String>) -> Vec<String> {
    let listed = conf.plugins().unwrap_or_default();
    let mut warnings = Vec::new();
    for name in remove {
        let similar = did_you_mean(name, &listed);
        if !similar.is_empty() {
            warnings.push(format!("the list has no `{name}`{similar}"));
        }
    }
    warnings
}

fn is_loaded_via_bundled(args: &ConfFileArgs, listed: &[String], name: &str) -> bool {
    listed.iter().any(|listed| listed == "bundled") && is_bundled_in(name, kong_version(args))
}

/// Major and minor version from `--kong`; without it, those of the newest Kong.
fn kong_version(args: &ConfFileArgs) -> (u16, u16) {
    let given_version = args
        .kong
        .as_deref()
        .and_then(|version| KongVersion::parse(version).ok());
    given_version
        .unwrap_or(Dialect::default().version)
        .major_minor()
}
