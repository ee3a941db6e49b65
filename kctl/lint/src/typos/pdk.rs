//! The names that Kong defines for plugins: the phases, and the PDK.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use super::spelling::{find_abbreviation, find_closest};

/// The phases of all versions. Those for WebSockets exist only in Kong Enterprise.
pub const PHASES: [&str; 14] = [
    "init_worker",
    "configure",
    "certificate",
    "preread",
    "rewrite",
    "access",
    "response",
    "header_filter",
    "body_filter",
    "log",
    "ws_handshake",
    "ws_client_frame",
    "ws_upstream_frame",
    "ws_close",
];

/// The members of each table, such as `kong.request`. A line of pdk.txt has a table and some of its
/// members: `kong.ctx core plugin shared`.
static TABLES: LazyLock<BTreeMap<&str, BTreeSet<&str>>> = LazyLock::new(|| {
    let mut tables: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for line in include_str!("pdk.txt")
        .lines()
        .filter(|line| !line.starts_with('#'))
    {
        if let Some((table, members)) = line.split_once(' ') {
            tables.entry(table).or_default().extend(members.split(' '));
        }
    }
    tables
});

pub fn list_tables() -> impl Iterator<Item = &'static str> {
    TABLES.keys().copied()
}

/// The full name that `table.name` most likely means. `None` if it exists or resembles nothing.
pub fn suggest(table: &str, name: &str) -> Option<String> {
    let members = TABLES.get(table)?;
    if members.contains(name) {
        return None;
    }
    // Try the other tables first: `kong.request.set_header` is one letter from `get_header`, but
    // means `kong.service.request.set_header`.
    if let Some(counterpart) = find_counterpart_with(table, name) {
        return Some(format!("{counterpart}.{name}"));
    }
    if let Some(owner) = find_owner(table, name) {
        return Some(format!("{owner}.{name}"));
    }
    let meant = find_similar_member(members, name)?;
    Some(format!("{table}.{meant}"))
}

/// `kong.service.X` for `kong.X` and the reverse, if that table has `name`.
fn find_counterpart_with(table: &str, name: &str) -> Option<String> {
    let counterpart = match table.strip_prefix("kong.service.") {
        Some(rest) => format!("kong.{rest}"),
        None => table.replace("kong.", "kong.service."),
    };
    let members = TABLES.get(counterpart.as_str())?;
    members.contains(name).then_some(counterpart)
}

/// Tries, in this order: a missing or surplus `get_`, a typo, an abbreviation.
fn find_similar_member<'a>(members: &BTreeSet<&'a str>, name: &str) -> Option<&'a str> {
    let names = || members.iter().copied();
    names()
        .find(|member| member.trim_start_matches("get_") == name.trim_start_matches("get_"))
        // The PDK says `clear_header` where people expect `remove_header`.
        .or_else(|| find_closest(&name.replace("remove_", "clear_"), names()))
        .or_else(|| find_abbreviation(name, names()))
}

/// The table that really has `name`: a child of `table`, or else the only table with that member.
fn find_owner(table: &str, name: &str) -> Option<&'static str> {
    let owners = Vec::from_iter(list_tables().filter(|owner| TABLES[owner].contains(name)));
    let child = owners.iter().copied().find(|owner| {
        owner
            .rsplit_once('.')
            .is_some_and(|(parent, _)| parent == table)
    });
    if child.is_some() {
        return child;
    }
    // A single word, such as `get`, is too common to point to an unrelated table.
    match owners[..] {
        [only] if name.contains('_') => Some(only),
        _ => None,
    }
}

/// The phase whose first word is `name`: `header_filter` for `header`.
pub fn find_shortened_phase(name: &str) -> Option<&'static str> {
    PHASES
        .into_iter()
        .find(|phase| phase.split('_').next() == Some(name))
}
