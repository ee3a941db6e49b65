//! Finds lines of kong.conf that Kong ignores silently, and plugin lists that Kong reads differently than a person.

use kctl_conf_editor::kong_conf::{DuplicateKey, MisreadList, names_meant};
use kctl_shared::codes::Code;

use crate::facts::Conf;
use crate::{Facts, Finding, Repair};

/// Settings without a `=`, or with a key in another spelling.
pub fn ignored(facts: &Facts, conf: &Conf) -> Vec<Finding> {
    let path = facts.conf_path.display();
    let ignored = conf.text.iter().flat_map(|text| text.ignored());
    ignored
        .map(|line| {
            let key = &line.key;
            let number = line.number();
            let shown = line.shown();
            let message = format!(
                "Kong ignores `{key}` in line {number} of {path}: {}",
                line.why
            );
            let finding = Finding::warning(Code::CONF_KEY_UNKNOWN, message)
                .about(key)
                .detail(format!("`{shown}` is not in effect"))
                .fix(facts.then_load(&format!("write `{shown}` in line {number}")));
            let edits = edits(&line.lines, line.line());
            // If the right key is set too, the user has to say which of the two counts.
            match (line.value.is_empty(), conf.values.contains_key(key)) {
                (true, _) => finding,
                (false, true) => finding.repair_if_allowed(edits),
                (false, false) => finding.repair(edits),
            }
        })
        .collect()
}

/// Keys that are set on several lines.
pub fn repeated(facts: &Facts, conf: &Conf) -> Vec<Finding> {
    let repeated = conf.text.iter().flat_map(|text| text.repeated());
    repeated
        .filter_map(|repeated| several(facts, conf, &repeated))
        .collect()
}

fn several(facts: &Facts, conf: &Conf, repeated: &DuplicateKey) -> Option<Finding> {
    let path = facts.conf_path.display();
    let key = &repeated.key;
    let counts = repeated.counts();
    let (last, earlier) = repeated.settings.split_last()?;
    let numbers = repeated.numbers();
    let message = format!(
        "`{key}` is set more than once in {path} (lines {numbers}); Kong uses only line {counts}"
    );
    let mut finding = Finding::warning(Code::CONF_KEY_TWICE, message);

    let joined = repeated.joined();
    if key == facts.key() {
        let counted = names_meant(&last.value);
        let mut lost = joined.as_deref().map(names_meant).unwrap_or_default();
        lost.retain(|name| !counted.contains(name));
        if !lost.is_empty() {
            finding = finding.detail(format!(
                "only in lines that Kong ignores: {}",
                lost.join(", ")
            ));
        }
    } else {
        finding = finding.about(key);
    }
    if key == "lua_package_path" {
        for (name, line) in &conf.lost {
            finding = finding.detail(format!(
                "Kong needs line {line} to find the files of {name}"
            ));
        }
    }

    let mut edits: Vec<(usize, Option<String>)> = earlier
        .iter()
        .flat_map(|setting| setting.lines.clone())
        .map(|line| (line, None))
        .collect();
    let finding = finding.fix(facts.then_load(&repeated.advice()));
    Some(match joined {
        Some(value) if value == last.value => finding.repair(Repair::Lines(edits)),
        Some(value) => {
            let line = conf
                .text
                .as_ref()
                .map(|text| text.line_with(key, &value))
                .unwrap_or_default();
            edits.extend(
                last.lines
                    .clone()
                    .map(|number| (number, (number == counts).then(|| line.clone()))),
            );
            finding.repair_if_allowed(Repair::Lines(edits))
        }
        None => finding,
    })
}

/// A plugin list that Kong splits into wrong names.
pub fn list(facts: &Facts, conf: &Conf, list: &MisreadList) -> Finding {
    let written = conf.values.get(list.key).cloned().unwrap_or_default();
    let names = list.names.join(",");
    let line = conf
        .text
        .as_ref()
        .map(|text| text.line_with(list.key, &names))
        .unwrap_or_default();
    Finding::error(
        list.code(),
        format!("{}: {}", facts.conf_path.display(), list.why()),
    )
    .detail(format!(
        "`{} = {written}` should probably list {}",
        list.key,
        list.names.join(", ")
    ))
    .fix(facts.then_load(&format!("change it to `{}`", list.line())))
    .repair(edits(&list.lines, line))
}

/// Replaces all `lines` with `text`.
fn edits(lines: &[usize], text: String) -> Repair {
    let others = lines.iter().skip(1).map(|line| (*line, None));
    Repair::Lines(
        lines
            .first()
            .map(|first| (*first, Some(text)))
            .into_iter()
            .chain(others)
            .collect(),
    )
}
