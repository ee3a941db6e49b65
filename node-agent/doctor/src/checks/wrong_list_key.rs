//! Corrects a list of plugins that is written under a key that this Kong ignores.
//!
//! In a finding, `fix` is the advice for the user, and `repair` is what `kctl doctor --fix` does.

use kctl_conf_editor::kong_conf::intended_names;

use crate::facts::ConfFacts;
use crate::lines::SettingLine;
use crate::{DoctorFacts, DoctorFinding, LineEdit, Repair};

/// Completes a finding about `line`, whose key was meant to be the one that lists plugins.
///
/// The correction appends the line's names to the list in effect, so that it disables no plugin
/// that Kong loads now.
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

    let mut names = intended_names(&format!("{},{}", conf.plugin_names.join(","), line.value));
    if key != "plugins" {
        // The keys of older Kong versions, such as `custom_plugins`, have no keyword `bundled`.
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
