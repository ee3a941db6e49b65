//! Finds lines of kong.conf that Kong ignores or misreads, so that an edit would not have the intended effect.

use std::path::Path;

use kctl_conf_editor::kong_conf::{KongConf, names_meant, names_without_custom_plugins};
use kctl_conf_editor::node_conf::NodeConf;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;

use super::fault;
use crate::cli::ConfFileArgs;
use crate::fail::{CliError, Outcome};

const CUSTOM: &str = "custom_plugins";

/// Fails if Kong ignores or misreads the list of plugins.
pub fn refuse(args: &ConfFileArgs, conf: &NodeConf, key: &str) -> Outcome {
    let Some(text) = conf.as_conf() else {
        return Ok(());
    };
    let path = args.conf.display();
    if let Some(list) = text.misread_list() {
        return Err(fault(list.error(), &args.conf));
    }
    if conf.get(key).is_some() {
        return Ok(());
    }
    if let Some(line) = text.ignored().into_iter().find(|line| line.key == key) {
        let message = format!(
            "Kong ignores `{key}` in line {} of {path}: {}; write `{}`",
            line.number(),
            line.why,
            line.shown()
        );
        return Err(Fault::new(Code::CONF_KEY_UNKNOWN, message)
            .hint(format!("nothing was changed; kctl conf get --conf {path}"))
            .into());
    }
    match old_list(text, key).filter(|_| args.kong.is_none()) {
        None => Ok(()),
        Some(names) => Err(CliError::usage(
            Code::KONG_VERSION_NEEDED,
            format!("{path} lists plugins in `{CUSTOM}`, which Kong reads only before 1.0"),
            format!(
                "add the version of Kong, for example --kong 0.13.1; from Kong 1.0 on, write `{key} = {names}` instead"
            ),
        )),
    }
}

/// A warning for each line of the file that Kong ignores or misreads.
pub fn warnings(conf: &NodeConf, key: &str) -> Vec<String> {
    let Some(text) = conf.as_conf() else {
        return Vec::new();
    };
    let mut warnings: Vec<String> = text
        .misread_list()
        .iter()
        .map(|list| list.error().message)
        .collect();
    warnings.extend(text.ignored().iter().map(|line| {
        format!(
            "Kong ignores `{}` in line {}: {}; write `{}`",
            line.key,
            line.number(),
            line.why,
            line.shown()
        )
    }));
    warnings.extend(text.repeated().iter().map(|repeated| {
        let key = &repeated.key;
        let numbers = repeated.numbers();
        let counts = repeated.counts();
        format!(
            "`{key}` is set in lines {numbers}, and only line {counts} counts; {}",
            repeated.advice()
        )
    }));
    warnings.extend(old_list(text, key).map(|names| {
        format!("`{CUSTOM}` has no effect from Kong 1.0 on: write `{key} = {names}`, or add --kong VERSION for an older Kong")
    }));
    warnings
}

/// A warning if `conf` is the file that Kong generates, where edits do not last.
pub fn rendered(conf: &Path) -> Option<String> {
    let rendered = conf.file_name().is_some_and(|name| name == ".kong_env");
    rendered.then(|| {
        "Kong overwrites .kong_env from kong.conf at its next start; edit kong.conf too".into()
    })
}

/// The list for `plugins` that replaces `custom_plugins`, if Kong no longer reads that key and it adds names.
fn old_list(text: &KongConf, key: &str) -> Option<String> {
    let custom = text
        .get(CUSTOM)
        .filter(|_| key != CUSTOM && !text.reads(CUSTOM))?;
    let plugins = text.get(key);
    let names = names_without_custom_plugins(plugins.as_deref(), &custom);
    let counted = plugins.as_deref().map_or(1, |list| names_meant(list).len());
    (names.len() > counted).then(|| names.join(","))
}
