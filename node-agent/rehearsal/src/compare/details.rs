//! Compares the *details* of a request that has the same outcome, e.g. its status, with the former
//! and the new release of a plugin: its headers, bodies and upstream. Any value may be secret, so a
//! change names the detail and never quotes it.

use kctl_shared::rehearsal::DifferenceKind;

use super::findings::Change;
use super::parts::{self, Detail, Details, Part, Receiver};
use super::upgrade::{Case, Round, Upgrade};
use crate::run::Run;

/// What the new release does to a detail.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Edit {
    Added,
    Removed,
    Changed,
}

/// Returns the changes that show in every *round*: one sending of the request to both releases.
/// Rounds with different outcomes are skipped, because their details cannot be compared.
pub(super) fn compare(case: &Case<'_>) -> Vec<Change> {
    let mut changes_by_round = case
        .rounds
        .iter()
        .filter(|round| case.outcome_of(round.former) == case.outcome_of(round.new))
        .map(|round| compare_round(case.upgrade, *round));
    let mut common_changes = changes_by_round.next().unwrap_or_default();
    for changes in changes_by_round {
        common_changes.retain(|change| changes.iter().any(|other| other.cause == change.cause));
    }
    common_changes
}

fn compare_round(upgrade: &Upgrade<'_>, round: Round<'_>) -> Vec<Change> {
    if parts::are_identical(round.former, round.new) {
        return Vec::new();
    }
    let former = parts::split(round.former);
    let new = parts::split(round.new);
    let added = new.keys().filter(|detail| !former.contains_key(detail));
    let mut changes = Vec::new();
    for detail in former.keys().chain(added) {
        if let Some(edit) = find_edit(upgrade, detail, &former, &new) {
            changes.push(Change {
                is_in_code: is_in_code(upgrade, detail, &former, &new),
                ..describe(detail, edit, &new)
            });
        }
    }
    // All fields of a body give the same note.
    changes.dedup_by(|one, other| one.cause == other.cause);
    changes
}

/// Whether only one release has the header's name or its new value as a constant.
fn is_in_code(upgrade: &Upgrade<'_>, detail: &Detail, former: &Details, new: &Details) -> bool {
    let Part::Header(name) = &detail.part else {
        return false;
    };
    let was_constant = |text: &str| has_constant(upgrade.former, text);
    let is_constant = |text: &str| has_constant(upgrade.new, text);
    match (former.get(detail), new.get(detail)) {
        (Some(before), Some(after)) => {
            was_constant(before) && is_constant(after) && !was_constant(after)
        }
        (Some(_), None) => was_constant(name) && !is_constant(name),
        (None, _) => is_constant(name) && !was_constant(name),
    }
}

fn has_constant(run: &Run, text: &str) -> bool {
    let files = run.sources.values().flat_map(|files| files.values());
    files
        .flat_map(|file| &file.constants)
        .any(|constant| constant.text.eq_ignore_ascii_case(text))
}

/// Ignores *noise*: what varies even between the runs of the former release.
fn find_edit(
    upgrade: &Upgrade<'_>,
    detail: &Detail,
    former: &Details,
    new: &Details,
) -> Option<Edit> {
    if upgrade.noise.comes_and_goes(detail) {
        return None;
    }
    let Some(former_value) = former.get(detail) else {
        return Some(Edit::Added);
    };
    let Some(new_value) = new.get(detail) else {
        return Some(Edit::Removed);
    };
    if upgrade.noise.has_varying_value(detail)
        || is_equivalent(upgrade, &detail.part, former_value, new_value)
    {
        return None;
    }
    Some(Edit::Changed)
}

fn is_equivalent(upgrade: &Upgrade<'_>, part: &Part, former: &str, new: &str) -> bool {
    if former == new {
        return true;
    }
    let updated = update_versions(upgrade, former);
    match part {
        Part::Address | Part::Method | Part::Path => updated == new,
        // These may list the fields of a Lua table, whose order differs in each process.
        Part::QueryArgument(_) | Part::Header(_) | Part::Body(_) => {
            let new_fields = sort_fields(new);
            // Try the original too: text that merely looks like the version stays as it was.
            sort_fields(former) == new_fields || sort_fields(&updated) == new_fields
        }
    }
}

/// Replaces each plugin's former version in `value` with its new one. Many plugins send their own
/// version, and the report should not list that as a change.
fn update_versions(upgrade: &Upgrade<'_>, value: &str) -> String {
    let mut updated = value.to_owned();
    for former in &upgrade.former.plugins {
        let mut new_plugins = upgrade.new.plugins.iter();
        if !former.version.is_empty()
            && let Some(new) = new_plugins.find(|new| new.name == former.name)
        {
            updated = updated.replace(&former.version, &new.version);
        }
    }
    updated
}

fn sort_fields(text: &str) -> Vec<&str> {
    let mut fields: Vec<_> = text
        .split([',', ';', '&', '{', '}', '\n', ' ', '"', '|'])
        .map(str::trim)
        .filter(|field| !field.is_empty() && !is_from_lua_error(field))
        .collect();
    fields.sort_unstable();
    fields
}

/// A plugin may pass on an error that it has caught. Its paths and addresses differ in each Kong.
fn is_from_lua_error(word: &str) -> bool {
    word.contains(".lua:") || word.starts_with("0x")
}

fn describe(detail: &Detail, edit: Edit, new: &Details) -> Change {
    let receiver = match detail.receiver {
        Receiver::Client => "the client",
        Receiver::Upstream => "the upstream",
    };
    let gets = match edit {
        Edit::Added => "now gets",
        Edit::Removed => "no longer gets",
        Edit::Changed => "gets another value in",
    };
    let has_body = new
        .keys()
        .any(|other| other.receiver == detail.receiver && matches!(other.part, Part::Body(_)));

    let text = match &detail.part {
        Part::Address => "it goes to another upstream".to_owned(),
        Part::Method => format!("{receiver} gets another method"),
        Part::Path => format!("{receiver} gets another path"),
        Part::QueryArgument(_) => format!("{receiver} {gets} the query argument"),
        Part::Header(_) => format!("{receiver} {gets} the header"),
        Part::Body(_) if has_body => format!("{receiver} gets another body"),
        Part::Body(_) => format!("{receiver} gets an empty body"),
    };
    let kind = match detail.part {
        Part::Header(_) => DifferenceKind::Header,
        Part::Body(_) => DifferenceKind::Body,
        _ => DifferenceKind::Target,
    };
    let name = match &detail.part {
        Part::QueryArgument(name) | Part::Header(name) => Some(name.clone()),
        _ => None,
    };
    Change::note(kind, text, name)
}
