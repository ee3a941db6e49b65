//! `/audit`: who changed what, newest first.

use askama::Template;
use kctl_shared::fault::Fault;
use kctl_shared::plural;
use kctl_shared::proto::v1::{AuditRecord, AuditRequest};

use super::fix::Fix;
use super::moment::Moment;
use super::paging::Paging;
use super::visit::{Parameters, fits};
use super::{Content, Visit, clip, link};
use crate::state::CONTROL_PLANE;

const PAGE: usize = 100;

#[derive(Template)]
#[template(path = "audit.html")]
struct AuditPage<'a> {
    /// Key, label and value.
    filters: [(&'static str, &'static str, &'a str); 5],
    only_people: bool,
    /// Number of records of the control plane and the agents that are left out, and the address that includes them.
    hidden: usize,
    all: String,
    records: Vec<AuditRecord>,
    paging: Paging,
    /// Number of records that the members have dropped.
    dropped: u64,
}

pub(super) fn render(visit: &Visit) -> Result<Content, Fault> {
    let Parameters {
        who,
        group,
        plugin,
        node,
        operation,
        ..
    } = &visit.query;
    let [who, group, plugin, node, operation] =
        [who, group, plugin, node, operation].map(|text| text.trim());
    let log = visit.shared.state.reads.audit(&AuditRequest::default());
    let dropped = log.count.saturating_sub(log.records.len() as u64);

    // A search for an author finds machines too, unless it says otherwise.
    let only_people = visit.query.by == "people" || (visit.query.by.is_empty() && who.is_empty());
    let is_machine = |who: &str| who == CONTROL_PLANE || who.starts_with("node/");
    let is_wanted = |r: &AuditRecord| {
        let exact = [
            (group, &r.group),
            (plugin, &r.plugin),
            (node, &r.node),
            (operation, &r.operation),
        ];
        r.who.contains(who) && exact.iter().all(|(filter, value)| fits(filter, value))
    };
    let wanted = log.records.into_iter().rev().filter(is_wanted);
    let (hidden, shown): (Vec<_>, Vec<_>) = wanted.partition(|r| only_people && is_machine(&r.who));
    let (records, paging) = Paging::cut(shown, PAGE, visit);

    let filters = [
        ("who", "Who", who),
        ("group", "Group", group),
        ("plugin", "Plugin", plugin),
        ("node", "Node", node),
        ("operation", "Operation", operation),
    ];
    let all: Vec<_> = filters
        .iter()
        .map(|(key, _, value)| (*key, *value))
        .chain([("by", "all")])
        .collect();
    let hidden = hidden.len();
    let all = link::with("/audit", &all);
    Ok(Content::new(
        "Audit",
        &AuditPage {
            filters,
            only_people,
            hidden,
            all,
            records,
            paging,
            dropped,
        },
    ))
}
