//! Compares the headers, bodies and upstreams of a request that has the same outcome, such as a
//! status, with both releases. Each difference is a [`Change`] in the report. Any value may be
//! secret, so it only names the [`MessageDetail`], such as one header that the client gets.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use kctl_protocol::rehearsal::DifferenceKind;

use super::findings::Change;
use super::outcome::Outcome;
use super::outputs::name_receiver;
use super::upgrade::{Case, Round, Upgrade};
use crate::details::{self, Details, MessageDetail, MessagePart, Receiver, list_all};

/// The years 2023 to 2100, in seconds.
const UNIX_TIMES: Range<u64> = 1_700_000_000..4_100_000_000;
/// The Kongs of a rehearsal start within this time.
const MAX_SECONDS_BETWEEN_STARTS: u64 = 3;

/// What the new release does to a detail.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Edit {
    Added,
    Removed,
    Changed,
}

impl Edit {
    pub fn adverb(self) -> &'static str {
        match self {
            Self::Added | Self::Changed => "now",
            Self::Removed => "no longer",
        }
    }

    pub fn verb(self) -> &'static str {
        match self {
            Self::Added => "now gets",
            Self::Removed => "no longer gets",
            Self::Changed => "gets another value in",
        }
    }
}

/// Returns the changes that recur. A round is one sending of the request to both releases. A change
/// counts if all rounds with one outcome show it with the same text and name (its `cause`).
pub(super) fn compare(case: &Case<'_>) -> Vec<Change> {
    let mut by_outcome = BTreeMap::<Outcome, Vec<Change>>::new();
    for round in case.list_rounds_with_equal_outcomes() {
        let changes = compare_round(case.upgrade, round);
        by_outcome
            .entry(case.outcome_of(round.new))
            .and_modify(|common| {
                common.retain(|change| changes.iter().any(|other| other.cause == change.cause));
            })
            .or_insert(changes);
    }
    let changes = by_outcome.into_values().flatten();
    changes.chain(compare_rate_limit_headers(case)).collect()
}

/// Whether the upstream now gets another request, or one that it did not get.
pub(super) fn changes_upstream(case: &Case<'_>) -> bool {
    case.rounds.iter().any(|round| {
        if round.new.upstream.is_none() || details::are_identical(round.former, round.new) {
            return false;
        }
        let [former, new] = [round.former, round.new].map(details::split);
        list_all(&former, &new).into_iter().any(|detail| {
            detail.receiver == Receiver::Upstream
                && find_edit(case.upgrade, detail, &former, &new).is_some()
        })
    })
}

/// Compares headers such as `ratelimit-remaining`. They are predictable only in a series, which
/// repeats a request from empty counters, and only if all runs of the former release agree on them.
fn compare_rate_limit_headers(case: &Case<'_>) -> Option<Change> {
    case.request.series()?;
    let runs = case.upgrade.all_former_runs.iter();
    let former_countdowns = BTreeSet::from_iter(runs.map(|run| {
        let exchanges = run.exchanges_of(case.position).iter();
        Vec::from_iter(exchanges.map(details::list_remaining))
    }));
    if former_countdowns.len() > 1 {
        return None;
    }
    case.rounds.iter().find_map(|round| {
        let new = details::list_remaining(round.new);
        let (name, _) = details::list_remaining(round.former)
            .into_iter()
            .find(|(name, number)| new.get(name).is_some_and(|other| other != number))?;
        let detail = MessageDetail {
            receiver: Receiver::Client,
            part: MessagePart::Header(name.to_owned()),
        };
        Some(describe(&detail, Edit::Changed, &Details::new()))
    })
}

fn compare_round(upgrade: &Upgrade<'_>, round: Round<'_>) -> Vec<Change> {
    if details::are_identical(round.former, round.new) {
        return Vec::new();
    }
    let former = details::split(round.former);
    let new = details::split(round.new);
    let mut changes = Vec::new();
    for detail in list_all(&former, &new) {
        if let Some(edit) = find_edit(upgrade, detail, &former, &new) {
            changes.push(describe(detail, edit, &new));
        }
    }
    // Every changed field of a body gives the same "gets another body", so keep only one.
    changes.dedup_by(|one, other| one.cause == other.cause);
    changes
}

/// Compares one detail. Ignores noise: what varies even between the runs of the former release.
pub(super) fn find_edit(
    upgrade: &Upgrade<'_>,
    detail: &MessageDetail,
    former: &Details,
    new: &Details,
) -> Option<Edit> {
    let comes_and_goes = upgrade.noise.details.optional.contains(detail);
    if comes_and_goes {
        return None;
    }
    let Some(former_value) = former.get(detail) else {
        return new.contains_key(detail).then_some(Edit::Added);
    };
    let Some(new_value) = new.get(detail) else {
        return Some(Edit::Removed);
    };
    let value_varies = upgrade.noise.details.in_value.contains(detail);
    if value_varies || is_equivalent(upgrade, &detail.part, former_value, new_value) {
        return None;
    }
    Some(Edit::Changed)
}

fn is_equivalent(upgrade: &Upgrade<'_>, part: &MessagePart, former: &str, new: &str) -> bool {
    if former == new || are_kong_start_times(former, new) {
        return true;
    }
    let updated = update_versions(upgrade, former);
    match part {
        MessagePart::Address | MessagePart::Method | MessagePart::Path | MessagePart::Count => {
            updated == new
        }
        // The other parts may list the fields of a Lua table, whose order differs in each process.
        _ => {
            let new_fields = sort_fields(new);
            // Try the original too: text that merely looks like the version stays as it was.
            sort_fields(former) == new_fields || sort_fields(&updated) == new_fields
        }
    }
}

/// Whether both values look like the Unix time at which their Kong started. Kong stamps its
/// entities with it, and plugins may keep it too. Comparing the former release's runs does not
/// always show that it varies, because they may start in the same second.
fn are_kong_start_times(former: &str, new: &str) -> bool {
    let (Ok(former), Ok(new)) = (former.parse::<u64>(), new.parse::<u64>()) else {
        return false;
    };
    UNIX_TIMES.contains(&former) && former.abs_diff(new) <= MAX_SECONDS_BETWEEN_STARTS
}

/// Replaces each plugin's former version in `value` with its new one. Many plugins send their own
/// version, and the report should not list that as a change.
fn update_versions(upgrade: &Upgrade<'_>, value: &str) -> String {
    let mut updated = value.to_owned();
    for former in &upgrade.former.plugins {
        if !former.version.is_empty()
            && let Some(new) = upgrade.new.find_plugin(&former.name)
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

/// Words the edit for the report. `new` tells whether the receiver still gets a body.
pub(super) fn describe(detail: &MessageDetail, edit: Edit, new: &Details) -> Change {
    let receiver = match detail.receiver {
        Receiver::Client => "the client",
        Receiver::Upstream => "the upstream",
        Receiver::Output(channel) => name_receiver(channel),
    };
    let gets = edit.verb();
    // An output is a plugin's side effect, such as a call to a service. Only for those does the
    // text name the changed JSON field: `$.user.id` becomes `user.id`.
    let field = match (&detail.part, detail.receiver) {
        (MessagePart::Body(path), Receiver::Output(_)) => {
            path.split_once('.').map(|(_, name)| name)
        }
        _ => None,
    };
    let has_body = new.keys().any(|other| {
        other.receiver == detail.receiver && matches!(other.part, MessagePart::Body(_))
    });

    let text = match &detail.part {
        MessagePart::Address if detail.receiver == Receiver::Upstream => {
            "it goes to another upstream".to_owned()
        }
        MessagePart::Address => format!("{receiver} has another address"),
        MessagePart::Method => format!("{receiver} gets another method"),
        MessagePart::Path => format!("{receiver} gets another path"),
        MessagePart::QueryArgument(_) => format!("{receiver} {gets} the query argument"),
        MessagePart::Header(_) => format!("{receiver} {gets} the header"),
        _ if field.is_some() => format!("{receiver} {gets} the field"),
        _ if has_body => format!("{receiver} gets another body"),
        _ => format!("{receiver} gets an empty body"),
    };
    let kind = match detail.part {
        MessagePart::Header(_) => DifferenceKind::Header,
        MessagePart::Body(_) => DifferenceKind::Body,
        _ => DifferenceKind::Target,
    };
    let name = match &detail.part {
        MessagePart::QueryArgument(name) | MessagePart::Header(name) => Some(name.clone()),
        _ => field.map(str::to_owned),
    };
    Change::note(kind, text, name)
}
