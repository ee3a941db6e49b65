//! Finds lines of kong.conf that Kong ignores or misreads, so that an edit would not have the
//! intended effect.
//!
//! The oldest versions of Kong have a YAML file instead. For that, `as_conf` returns `None`, and
//! nothing is checked.

use std::path::Path;

use kctl_client::{CliError, CommandOutcome};
use kctl_conf_editor::kong_conf::{KongConf, intended_names, names_without_custom_plugins};
use kctl_conf_editor::node_conf::NodeConf;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use super::conf_error;
use crate::cli::ConfFileArgs;

const CUSTOM_PLUGINS: &str = "custom_plugins";

/// Fails if Kong ignores or misreads the list of plugins, which is the setting `key`.
pub fn ensure_list_is_read(args: &ConfFileArgs, conf: &NodeConf, key: &str) -> CommandOutcome {
    let Some(kong_conf) = conf.as_conf() else {
        return Ok(());
    };
    let path = args.conf.display();
    if let Some(list) = kong_conf.misread_list() {
        return Err(conf_error(list.error(), &args.conf));
    }
    let has_effective_line = conf.get(key).is_some();
    if has_effective_line {
        return Ok(());
    }
    let mut ignored_lines = kong_conf.ignored_settings().into_iter();
    if let Some(line) = ignored_lines.find(|line| line.key == key) {
        let message = format!(
            "Kong ignores `{key}` in line {} of {path}: {}; write `{}`",
            line.line_number(),
            line.reason,
            line.masked_line()
        );
        return Err(Fault::new(Code::CONF_KEY_UNKNOWN, message)
            .hint(format!("nothing was changed; kctl conf get --conf {path}"))
            .into());
    }
    ensure_version_is_clear(args, kong_conf, key)
}

/// Fails if the file has its plugins in `custom_plugins`, and `--kong` is missing. Only a Kong
/// before 1.0 reads that setting, so kctl cannot tell which list to edit.
fn ensure_version_is_clear(args: &ConfFileArgs, kong_conf: &KongConf, key: &str) -> CommandOutcome {
    if args.kong.is_some() {
        return Ok(());
    }
    let path = args.conf.display();
    match merge_custom_plugins(kong_conf, key) {
        None => Ok(()),
        Some(names) => Err(CliError::usage(
            Code::KONG_VERSION_NEEDED,
            format!("{path} lists plugins in `{CUSTOM_PLUGINS}`, which Kong reads only before 1.0"),
            format!(
                "add the version of Kong, for example --kong 0.13.1; from Kong 1.0 on, \
                 write `{key} = {names}` instead"
            ),
        )),
    }
}

/// A warning for each line of the file that Kong ignores or misreads.
pub fn collect_warnings(conf: &NodeConf, key: &str) -> Vec<String> {
    let Some(kong_conf) = conf.as_conf() else {
        return Vec::new();
    };
    let mut warnings: Vec<String> = kong_conf
        .misread_list()
        .iter()
        .map(|list| list.error().message)
        .collect();
    warnings.extend(kong_conf.ignored_settings().iter().map(|line| {
        format!(
            "Kong ignores `{}` in line {}: {}; write `{}`",
            line.key,
            line.line_number(),
            line.reason,
            line.masked_line()
        )
    }));
    warnings.extend(kong_conf.duplicate_keys().iter().map(|repeated| {
        let key = &repeated.key;
        let numbers = repeated.line_numbers();
        let effective_line = repeated.effective_line();
        format!(
            "`{key}` is set in lines {numbers}, and only line {effective_line} counts; {}",
            repeated.advice()
        )
    }));
    warnings.extend(merge_custom_plugins(kong_conf, key).map(|names| {
        format!(
            "`{CUSTOM_PLUGINS}` has no effect from Kong 1.0 on: write `{key} = {names}`, or add \
             --kong VERSION for an older Kong"
        )
    }));
    warnings
}

/// A warning if `conf` is the file that Kong generates, where edits do not last.
pub fn generated_file_warning(conf: &Path) -> Option<String> {
    let is_generated = conf.file_name().is_some_and(|name| name == ".kong_env");
    is_generated.then(|| {
        "Kong overwrites .kong_env from kong.conf at its next start; edit kong.conf too".into()
    })
}

/// The value to suggest for `key` in place of `custom_plugins`: `custom_plugins = a` becomes
/// `bundled,a`. `None` if this Kong still reads `custom_plugins`, or if that adds no name.
fn merge_custom_plugins(kong_conf: &KongConf, key: &str) -> Option<String> {
    let custom = kong_conf.get(CUSTOM_PLUGINS)?;
    if key == CUSTOM_PLUGINS || kong_conf.reads_plugins_from(CUSTOM_PLUGINS) {
        return None;
    }

    let plugins = kong_conf.get(key);
    // Despite "without", the result has the names of both lists: it is what `key` must list once
    // the setting `custom_plugins` is gone.
    let names = names_without_custom_plugins(plugins.as_deref(), &custom);
    // The default list has one name, `bundled`.
    let former_count = plugins
        .as_deref()
        .map_or(1, |list| intended_names(list).len());
    (names.len() > former_count).then(|| names.join(","))
}
