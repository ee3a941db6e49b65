//! Finds lines of kong.conf that Kong ignores silently, and plugin lists that Kong reads
//! differently than a person.
//!
//! In a finding, `fix` is the advice for the user, and `repair` is what `kctl doctor --fix` does.

use kctl_conf_editor::kong_conf::{DuplicateKey, MisreadList, intended_names};
use kctl_protocol::codes::Code;

use crate::facts::{ConfFacts, ConfSource};
use crate::{DoctorFacts, DoctorFinding, LineEdit, Repair};

/// Finds settings without a `=`, or with a key in another spelling.
pub fn check_malformed_lines(facts: &DoctorFacts, conf: &ConfFacts) -> Vec<DoctorFinding> {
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
        let finding = DoctorFinding::warning(Code::CONF_KEY_UNKNOWN, message)
            .about(key)
            .detail(format!("`{shown}` is not in effect"))
            .fix(facts.then_load(&format!("write `{shown}` in line {number}")));

        let edits = Repair::EditLines(replace_lines(&setting.lines, setting.corrected_line()));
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
pub fn check_duplicate_keys(facts: &DoctorFacts, conf: &ConfFacts) -> Vec<DoctorFinding> {
    // For a Kong that is configured by `KONG_…` variables, kctl has generated this text. It adds a
    // line for each variable, so repeated keys are no mistake.
    if facts.conf_source == ConfSource::Environment {
        return Vec::new();
    }
    let duplicates = conf.text.iter().flat_map(|text| text.duplicate_keys());
    duplicates
        .filter_map(|duplicate| report_duplicate_key(facts, conf, &duplicate))
        .collect()
}

/// Reports what is lost with the earlier lines. Offers a repair only if the values can be merged.
fn report_duplicate_key(
    facts: &DoctorFacts,
    conf: &ConfFacts,
    duplicate: &DuplicateKey,
) -> Option<DoctorFinding> {
    let path = facts.conf_path.display();
    let key = &duplicate.key;
    let effective_line = duplicate.effective_line();
    let (last, earlier) = duplicate.settings.split_last()?;
    let numbers = duplicate.line_numbers();
    let message = format!(
        "`{key}` is set more than once in {path} (lines {numbers}); Kong uses only line \
         {effective_line}"
    );
    let mut finding = DoctorFinding::warning(Code::CONF_KEY_TWICE, message);

    // The values of all lines in one, for the keys whose values can be merged.
    let merged_value = duplicate.merged_value();

    if key == facts.plugins_key() {
        finding.details.extend(describe_ignored_plugins(
            &last.value,
            merged_value.as_deref(),
        ));
    } else {
        // When findings are linked to their causes, one without a subject is taken to be about the
        // list of plugins. So any other key must be named.
        finding = finding.about(key);
    }
    if key == "lua_package_path" {
        // These plugins are missing because only an earlier line leads to their files.
        for (name, line) in &conf.overridden_path_lines {
            finding = finding.detail(format!(
                "Kong needs line {line} to find the files of {name}"
            ));
        }
    }

    let finding = finding.fix(facts.then_load(&duplicate.advice()));
    let Some(merged_value) = merged_value else {
        return Some(finding);
    };

    let earlier_lines = earlier.iter().flat_map(|setting| setting.lines.clone());
    let mut edits: Vec<LineEdit> = earlier_lines.map(LineEdit::delete).collect();
    if merged_value == last.value {
        return Some(finding.repair(Repair::EditLines(edits)));
    }
    // The merged value differs from the one that Kong uses, so ask first.
    let last_lines: Vec<usize> = last.lines.clone().collect();
    edits.extend(replace_lines(
        &last_lines,
        line_with_value(conf, key, &merged_value),
    ));
    Some(finding.repair_with_consent(Repair::EditLines(edits)))
}

/// Names the plugins that Kong misses because of the ignored lines, if there are any.
fn describe_ignored_plugins(effective_list: &str, merged_list: Option<&str>) -> Option<String> {
    let effective_names = intended_names(effective_list);
    let mut ignored_names = merged_list.map(intended_names).unwrap_or_default();
    ignored_names.retain(|name| !effective_names.contains(name));
    if ignored_names.is_empty() {
        return None;
    }
    Some(format!(
        "only in lines that Kong ignores: {}",
        ignored_names.join(", ")
    ))
}

/// The file's line for `key`, with another value.
fn line_with_value(conf: &ConfFacts, key: &str, value: &str) -> String {
    conf.text
        .as_ref()
        .map(|text| text.line_with(key, value))
        .unwrap_or_default()
}

/// Reports a plugin list that Kong splits into wrong names.
pub fn report_misread_list(
    facts: &DoctorFacts,
    conf: &ConfFacts,
    list: &MisreadList,
) -> DoctorFinding {
    let written = conf.values.get(list.key).cloned().unwrap_or_default();
    let names = list.names.join(",");
    let line = line_with_value(conf, list.key, &names);
    DoctorFinding::error(
        list.code(),
        format!("{}: {}", facts.conf_path.display(), list.explanation()),
    )
    .detail(format!(
        "`{} = {written}` should probably list {}",
        list.key,
        list.names.join(", ")
    ))
    .fix(facts.then_load(&format!("change it to `{}`", list.corrected_line())))
    .repair(Repair::EditLines(replace_lines(&list.lines, line)))
}

/// Replaces the first of `lines` with `text`, and deletes the others.
fn replace_lines(lines: &[usize], text: String) -> Vec<LineEdit> {
    let mut edits: Vec<LineEdit> = lines.iter().copied().map(LineEdit::delete).collect();
    if let Some(first) = edits.first_mut() {
        first.new_text = Some(text);
    }
    edits
}
