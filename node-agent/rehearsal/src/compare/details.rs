//! Compares the headers, bodies and upstreams of exchanges that have the same outcome. Any value may
//! be secret, so a change has only names.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::rehearsal::{DifferenceKind, Severity};
use serde_json::Value;

use super::Upgrade;
use super::outcome::Outcome;
use super::report::Change;
use super::requests::Pair;
use crate::run::{Answer, Exchange, Message};

/// These follow from the body or the clock. Two runs may have them equal by chance.
const IGNORED_HEADERS: [&str; 6] = [
    "content-length",
    "date",
    "transfer-encoding",
    "x-kong-proxy-latency",
    "x-kong-response-latency",
    "x-kong-upstream-latency",
];

/// The values of an exchange.
pub(super) type Details = BTreeMap<Detail, String>;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Detail {
    receiver: Receiver,
    part: Part,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Receiver {
    Client,
    Upstream,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Address,
    Method,
    Path,
    QueryArgument(String),
    Header(String),
    /// A value of a JSON body, by its path, or else the whole body. So a request id in a body does
    /// not hide the rest.
    Body(String),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Edit {
    Added,
    Removed,
    Changed,
}

/// The changes that all rounds show.
pub(super) fn compare(upgrade: &Upgrade<'_>, rounds: &[Pair<'_>]) -> Vec<Change> {
    let outcome = |exchange| Outcome::of(exchange, upgrade.plugin);
    let changes = rounds
        .iter()
        .filter(|pair| outcome(pair.former) == outcome(pair.new))
        .map(|pair| compare_round(upgrade, *pair))
        .reduce(|earlier, later| &earlier & &later);
    changes.into_iter().flatten().collect()
}

fn compare_round(upgrade: &Upgrade<'_>, pair: Pair<'_>) -> BTreeSet<Change> {
    let former = of(pair.former);
    let new = of(pair.new);
    let mut changes = BTreeSet::new();
    for detail in former.keys().chain(new.keys()) {
        let edit = match (former.get(detail), new.get(detail)) {
            _ if upgrade.noise.presence.contains(detail) => continue,
            (None, _) => Edit::Added,
            (_, None) => Edit::Removed,
            _ if upgrade.noise.values.contains(detail) => continue,
            (Some(one), Some(other)) if is_equivalent(upgrade, detail, one, other) => continue,
            _ => Edit::Changed,
        };
        changes.insert(describe(detail, edit, &new));
    }
    changes
}

fn is_equivalent(upgrade: &Upgrade<'_>, detail: &Detail, former: &str, new: &str) -> bool {
    if former == new {
        return true;
    }
    // Many plugins send their own version.
    let mut expected = former.to_owned();
    for plugin in &upgrade.former.plugins {
        let mut successors = upgrade.new.plugins.iter();
        if let Some(successor) = successors.find(|other| other.name == plugin.name) {
            expected = expected.replace(&plugin.version, &successor.version);
        }
    }
    match detail.part {
        Part::Address | Part::Method | Part::Path => expected == new,
        // Lua lists a table's fields in another order in each process.
        _ => [former, &expected]
            .map(sort_words)
            .contains(&sort_words(new)),
    }
}

fn sort_words(text: &str) -> Vec<&str> {
    let mut words: Vec<_> = text
        .split([',', ';', '&', '{', '}', '\n'])
        .map(str::trim)
        .collect();
    words.sort_unstable();
    words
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
        Part::QueryArgument(name) => format!("{receiver} {gets} the query argument {name}"),
        Part::Header(name) => format!("{receiver} {gets} the header {name}"),
        Part::Body(_) if has_body => format!("{receiver} gets another body"),
        Part::Body(_) => format!("{receiver} gets an empty body"),
    };
    let kind = match detail.part {
        Part::Header(_) => DifferenceKind::Header,
        Part::Body(_) => DifferenceKind::Body,
        _ => DifferenceKind::Target,
    };
    Change::new(Severity::Note, kind, text)
}

pub(super) fn of(exchange: &Exchange) -> Details {
    let mut details = Details::new();
    let mut add = |receiver, parts: Vec<(Part, String)>| {
        for (part, value) in parts {
            // Headers and query arguments may repeat.
            details
                .entry(Detail { receiver, part })
                .and_modify(|values| *values = format!("{values},{value}"))
                .or_insert(value);
        }
    };

    if let Answer::Response { message, .. } = &exchange.answer {
        add(Receiver::Client, split_message(message));
    }
    if let Some(request) = &exchange.upstream {
        let (path, query) = request.path.split_once('?').unwrap_or((&request.path, ""));
        let mut parts = split_message(&request.message);
        parts.push((Part::Address, request.address.clone()));
        parts.push((Part::Method, request.method.clone()));
        parts.push((Part::Path, path.to_owned()));
        for argument in query.split_terminator('&') {
            // A word without `=` may be a credential, so it does not count as a name.
            parts.push(match argument.split_once('=') {
                Some((name, value)) => (Part::QueryArgument(name.into()), value.into()),
                None => (
                    Part::QueryArgument("without a name".into()),
                    argument.into(),
                ),
            });
        }
        add(Receiver::Upstream, parts);
    }
    details
}

fn split_message(message: &Message) -> Vec<(Part, String)> {
    let mut parts: Vec<_> = message
        .headers
        .iter()
        .filter(|(name, _)| !IGNORED_HEADERS.contains(&name.as_str()))
        .map(|(name, value)| (Part::Header(name.clone()), value.clone()))
        .collect();
    if let Ok(json) = serde_json::from_slice(&message.body) {
        split_json("$", &json, &mut parts);
    } else if !message.body.is_empty() {
        let text = String::from_utf8_lossy(&message.body).into_owned();
        parts.push((Part::Body(String::new()), text));
    }
    parts
}

fn split_json(path: &str, value: &Value, parts: &mut Vec<(Part, String)>) {
    match value {
        Value::Object(fields) if !fields.is_empty() => {
            for (name, inner) in fields {
                split_json(&format!("{path}.{name}"), inner, parts);
            }
        }
        Value::Array(items) if !items.is_empty() => {
            for item in items {
                split_json(&format!("{path}[]"), item, parts);
            }
        }
        _ => parts.push((Part::Body(path.to_owned()), value.to_string())),
    }
}
