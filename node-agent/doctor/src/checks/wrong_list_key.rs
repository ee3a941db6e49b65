//! Corrects a list of plugins that is written under a key that this Kong ignores.
//!
//! In a finding, `fix` is the advice for the user, and `repair` is what `kctl doctor --fix` does.

use kctl_conf_editor::kong_conf::names_without_custom_plugins;

use crate::facts::ConfFacts;
use crate::lines::SettingLine;
use crate::{DoctorFacts, DoctorFinding, LineEdit, Repair};

/// Completes a finding about `line`, whose key was meant to be the one that lists plugins.
///
/// Plugins that Kong loads now stay enabled: `custom_plugins` only ever added to the bundled
/// plugins, and with a misspelt `plugins` Kong loads the bundled ones.
pub fn with_correction(
    facts: &DoctorFacts,
    conf: &ConfFacts,
    line: &SettingLine,
    finding: DoctorFinding,
) -> DoctorFinding {
    let key = facts.plugins_key();
    let path = facts.conf_path.display();
    let ignored_names = line.names();
    // If one of the two lists is empty, `off` or unreadable, leave the merge to the user.
    let is_switched_off =
        conf.plugin_names.is_empty() || ignored_names.first().is_none_or(|name| name == "off");
    if conf.plugin_list_error.is_some() || is_switched_off {
        return finding.fix(format!(
            "delete line {} of {path}, or add its names to `{key}`",
            line.number
        ));
    }

    // Append the ignored names to the list that is in effect, as for an obsolete `custom_plugins`.
    let mut names = names_without_custom_plugins(Some(&conf.plugin_names.join(",")), &line.value);
    if key != "plugins" {
        // An old Kong with another key always loads its bundled plugins, and has no such keyword.
        names.retain(|name| name != "bundled");
    }
    let text = format!("{key} = {}", names.join(","));

    let load = facts.load_command();
    match conf.line(key) {
        None => finding
            .fix(format!(
                "write `{text}` in line {} of {path}, then: {load}",
                line.number
            ))
            .repair(Repair::replace_line(line.number, text)),
        // The names in the ignored line may be obsolete, so ask first.
        Some(effective_line) => finding
            .fix(format!(
                "write `{text}` in line {} of {path} and delete line {}, then: {load}",
                effective_line.number, line.number
            ))
            .repair_with_consent(Repair::EditLines(vec![
                LineEdit::delete(line.number),
                LineEdit::replace(effective_line.number, text),
            ])),
    }
}
