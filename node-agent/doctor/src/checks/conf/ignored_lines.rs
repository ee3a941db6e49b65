//! Finds lines of kong.conf that Kong ignores silently, and plugin lists that Kong reads
//! differently than a person.
//!
//! In a finding, `fix` is the advice for the user, and `repair` is what `kctl doctor --fix` does.

use kctl_conf_editor::kong_conf::{DuplicateKey, MisreadList, intended_names};
use kctl_shared::codes::Code;

use crate::facts::{Conf, ConfSource};
use crate::{Facts, Finding, LineEdit, Repair};

/// Finds settings without a `=`, or with a key in another spelling.
pub fn check_malformed_lines(facts: &Facts, conf: &Conf) -> Vec<Finding> {
    let settings = conf.text.iter().flat_map(|text| text.ignored_settings());
    let path = facts.conf_path.display();
    let mut findings = Vec::new();
    for setting in settings {
        let key = &setting.key;
        let number = setting.line_number();
        let shown = setting.masked_line();
        let message = format!(
            "Kong ignores `{key}` in line {number} of {path}: {}",
            setting.reason
        );
        let finding = Finding::warning(Code::CONF_KEY_UNKNOWN, message)
            .about(key)
            .detail(format!("`{shown}` is not in effect"))
            .fix(facts.then_load(&format!("write `{shown}` in line {number}")));

        let edits = replace_lines(&setting.lines, setting.corrected_line());
        // A line without a value gets no repair, because there is nothing to put into effect.
        findings.push(if setting.value.is_empty() {
            finding
        } else if conf.values.contains_key(key) {
            // The right key is set too, so the user has to say which of the two counts.
            finding.repair_with_consent(edits)
        } else {
            finding.repair(edits)
        });
    }
    findings
}

/// Finds keys that are set on several lines. Kong uses only the last one.
pub fn check_duplicate_keys(facts: &Facts, conf: &Conf) -> Vec<Finding> {
    // No person wrote this text: it has a further line for each variable.
    if facts.conf_source == ConfSource::Environment {
        return Vec::new();
    }
    let duplicate = conf.text.iter().flat_map(|text| text.duplicate_keys());
    duplicate
        .filter_map(|duplicate| report_duplicate_key(facts, conf, &duplicate))
        .collect()
}

/// Reports what is lost with the earlier lines. Offers a repair only if the values can be merged.
fn report_duplicate_key(facts: &Facts, conf: &Conf, duplicate: &DuplicateKey) -> Option<Finding> {
    let path = facts.conf_path.display();
    let key = &duplicate.key;
    let effective_line = duplicate.effective_line();
    let (last, earlier) = duplicate.settings.split_last()?;
    let numbers = duplicate.line_numbers();
    let message = format!(
        "`{key}` is set more than once in {path} (lines {numbers}); Kong uses only line \
         {effective_line}"
    );
    let mut finding = Finding::warning(Code::CONF_KEY_TWICE, message);

    // The values of all lines in one, for the keys whose values can be merged.
    let merged_value = duplicate.merged_value();

    // Name the plugins that Kong misses because of the ignored lines.
    if key == facts.plugins_key() {
        let effective_names = intended_names(&last.value);
        let mut ignored_names = merged_value
            .as_deref()
            .map(intended_names)
            .unwrap_or_default();
        ignored_names.retain(|name| !effective_names.contains(name));
        if !ignored_names.is_empty() {
            finding = finding.detail(format!(
                "only in lines that Kong ignores: {}",
                ignored_names.join(", ")
            ));
        }
    } else {
        // Only other keys get a subject. The rules that link findings tell the two cases by that.
        finding = finding.about(key);
    }
    if key == "lua_package_path" {
        for (name, line) in &conf.overridden_path_lines {
            finding = finding.detail(format!(
                "Kong needs line {line} to find the files of {name}"
            ));
        }
    }

    // The repair deletes the earlier lines. It asks first if the merged value differs from Kong's.
    let mut edits: Vec<LineEdit> = earlier
        .iter()
        .flat_map(|setting| setting.lines.clone())
        .map(LineEdit::delete)
        .collect();
    let finding = finding.fix(facts.then_load(&duplicate.advice()));
    Some(match merged_value {
        Some(value) if value == last.value => finding.repair(Repair::Lines(edits)),
        Some(value) => {
            let line = conf
                .text
                .as_ref()
                .map(|text| text.line_with(key, &value))
                .unwrap_or_default();
            // The last setting may span several lines, which the merged value replaces.
            for number in last.lines.clone() {
                if number == effective_line {
                    edits.push(LineEdit::replace(number, line.clone()));
                } else {
                    edits.push(LineEdit::delete(number));
                }
            }
            finding.repair_with_consent(Repair::Lines(edits))
        }
        None => finding,
    })
}

/// Reports a plugin list that Kong splits into wrong names.
pub fn report_misread_list(facts: &Facts, conf: &Conf, list: &MisreadList) -> Finding {
    let written = conf.values.get(list.key).cloned().unwrap_or_default();
    let names = list.names.join(",");
    let line = conf
        .text
        .as_ref()
        .map(|text| text.line_with(list.key, &names))
        .unwrap_or_default();
    Finding::error(
        list.code(),
        format!("{}: {}", facts.conf_path.display(), list.explanation()),
    )
    .detail(format!(
        "`{} = {written}` should probably list {}",
        list.key,
        list.names.join(", ")
    ))
    .fix(facts.then_load(&format!("change it to `{}`", list.corrected_line())))
    .repair(replace_lines(&list.lines, line))
}

/// Replaces the first of `lines` with `text`, and deletes the others.
fn replace_lines(lines: &[usize], text: String) -> Repair {
    let mut edits: Vec<LineEdit> = lines.iter().copied().map(LineEdit::delete).collect();
    if let Some(first) = edits.first_mut() {
        first.new_text = Some(text);
    }
    Repair::Lines(edits)
}
