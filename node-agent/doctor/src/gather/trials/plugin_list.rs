//! Finds the plugins that do not load, by starting scratch Kongs: second Kongs in a temporary
//! prefix.
//!
//! Kong's error names one plugin. So each trial leaves out the plugin that failed in the one
//! before.

use std::path::Path;

use kctl_conf_editor::dialect::Grammar;
use kctl_conf_editor::kong_conf::{ConfChange, Lists, ManagedLuaPath};
use kctl_conf_editor::node_conf::NodeConf;
use kctl_kong::environment::Environment;
use kctl_kong::logs::subject::find_plugin_name;
use kctl_kong::scratch::preflight;
use kctl_protocol::spec::Failure;

use super::{Trials, boot_scratch_kong};
use crate::facts::{ConfFacts, DoctorFacts, LoadFailure, StartupTest};

/// Stop the trials after this many failed plugins, each of which is left out of the next trial.
const MAX_LOAD_FAILURES: usize = 5;
/// Variables that override the list in the file.
const LIST_VARIABLES: [&str; 2] = ["KONG_PLUGINS", "KONG_CUSTOM_PLUGINS"];

/// The settings of one scratch Kong.
struct TrialInput {
    /// The variables that override kong.conf.
    environment: Environment,
    conf_text: Vec<u8>,
}

impl Trials<'_> {
    /// Starts scratch Kongs until the list loads, and returns the plugins that fail.
    pub(super) async fn load_plugins(
        &self,
        facts: &DoctorFacts,
        environment: &Environment,
    ) -> StartupTest {
        let Some(conf) = facts.conf() else {
            return StartupTest::NotTried;
        };
        if !has_plugins_to_test(conf, environment) {
            return tested(Vec::new(), None);
        }

        let mut failures = Vec::new();
        let mut input = TrialInput {
            environment: environment.clone(),
            conf_text: self.file.text.clone(),
        };
        while failures.len() < MAX_LOAD_FAILURES {
            let outcome = boot_scratch_kong(
                self.location,
                self.cli,
                facts,
                &input.environment,
                &input.conf_text,
            )
            .await;
            let failure = match outcome {
                // The remaining plugins load. A warning means that some checks were skipped.
                Ok(checked) => return tested(failures, checked.into_warning()),
                // The trial itself has failed. Only the failures of earlier trials are known.
                Err(obstacle) if preflight::is_inconclusive(&obstacle.code) => {
                    if failures.is_empty() {
                        return StartupTest::Inconclusive(obstacle);
                    }
                    return tested(failures, Some(obstacle));
                }
                Err(failure) => failure,
            };

            // Leave this plugin out and try the others, which may fail too.
            let plugin = find_plugin_name(&failure.message);
            let next_input = plugin
                .as_deref()
                .and_then(|name| without_plugin(input, name, facts.dialect.grammar));
            // The message names no plugin that can be left out, so it counts for the whole list.
            let Some(next_input) = next_input else {
                failures.push(LoadFailure {
                    plugin: None,
                    failure,
                });
                break;
            };
            failures.push(LoadFailure { plugin, failure });
            input = next_input;
        }
        tested(failures, None)
    }
}

/// The result of the trials. `incomplete` says why they have skipped checks or plugins.
fn tested(failures: Vec<LoadFailure>, incomplete: Option<Failure>) -> StartupTest {
    StartupTest::Tested {
        failures,
        incomplete,
    }
}

/// False if the list of plugins is empty, or cannot be read from the file.
fn has_plugins_to_test(conf: &ConfFacts, environment: &Environment) -> bool {
    if conf.plugin_list_error.is_some() {
        return false;
    }
    let has_list_variable = LIST_VARIABLES
        .iter()
        .any(|name| environment.contains_key(*name));
    has_list_variable || !conf.plugin_names.is_empty()
}

/// The input with `name` removed from the list; `None` if the list lacks it or cannot be changed.
fn without_plugin(mut input: TrialInput, name: &str, grammar: Grammar) -> Option<TrialInput> {
    // A list in the environment overrides the file, so edit that list if there is one.
    for variable in LIST_VARIABLES {
        if let Some(list) = input.environment.get_mut(variable) {
            *list = format_list_without(list.split(',').map(str::trim).collect(), name)?;
            return Some(input);
        }
    }

    let conf = NodeConf::parse(&input.conf_text, grammar).ok()?;
    let names = conf.plugins().ok()?;
    let shorter_list = format_list_without(names.iter().map(String::as_str).collect(), name)?;
    // The editor must be told the directory of kctl's releases. The default one will do, because
    // this edit changes only the list, and not the Lua path.
    let managed_path = ManagedLuaPath::new(Path::new("/opt/kctl"));
    if let Ok(edited) = remove_plugin(&conf, name, &managed_path) {
        input.conf_text = edited;
        return Some(input);
    }

    // The file cannot be edited automatically, or this was its only plugin. So override its list
    // with the variable, unless this Kong is old enough to have other lists too.
    let has_single_list = matches!(grammar, Grammar::Conf(style) if style.lists == Lists::Plugins);
    if !has_single_list {
        return None;
    }
    input
        .environment
        .insert("KONG_PLUGINS".into(), shorter_list);
    Some(input)
}

/// Formats the other names as a value of `plugins`; `None` if `removed` is not among `names`.
fn format_list_without(mut names: Vec<&str>, removed: &str) -> Option<String> {
    if !names.contains(&removed) {
        return None;
    }
    names.retain(|name| *name != removed);
    if names.is_empty() {
        // Kong's word for an empty list.
        names.push("off");
    }
    Some(names.join(","))
}

/// The text of `conf` without `name` in its list.
pub fn remove_plugin(
    conf: &NodeConf,
    name: &str,
    managed_path: &ManagedLuaPath,
) -> Result<Vec<u8>, Failure> {
    // Keep kctl's own entry in the Lua path.
    let link_dir = conf.link_dir(managed_path);
    conf.edit(
        &ConfChange {
            remove: [name.to_owned()].into(),
            link_dir,
            ..ConfChange::default()
        },
        managed_path,
    )
}
