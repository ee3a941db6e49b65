//! `/audit`: who changed what, newest first.

use askama::Template;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::operation::OperationKind;
use kctl_protocol::plural;
use kctl_protocol::proto::v1::{AuditRecord, AuditRequest, OperationView};
use kctl_state::state::CONTROL_PLANE;

use super::advice::Advice;
use super::catalogue::short_digest;
use super::frame::{Content, clip};
use super::moment::Moment;
use super::paging::Paging;
use super::request::{Parameters, matches_filter};
use super::{PageRequest, link};

const PAGE_SIZE: usize = 100;

#[derive(Template)]
#[template(path = "audit.html")]
struct AuditPage<'a> {
    filters: [Filter<'a>; 5],
    only_people: bool,
    /// Number of records of the control plane and the agents that are left out.
    hidden: usize,
    /// Address of the same search with those records.
    show_all_link: String,
    records: Vec<AuditRecord>,
    paging: Paging,
    /// Number of records that the members have dropped.
    dropped: u64,
}

/// A field of the search form.
struct Filter<'a> {
    key: &'static str,
    label: &'static str,
    value: &'a str,
}

impl<'a> Filter<'a> {
    fn new(key: &'static str, label: &'static str, value: &'a str) -> Self {
        Self {
            key,
            label,
            value: value.trim(),
        }
    }
}

/// The author matches by substring, the other fields exactly.
fn matches_query(record: &AuditRecord, query: &Parameters) -> bool {
    let number = record.change.as_ref().map(|change| change.id.to_string());
    record.who.contains(query.who.trim())
        && matches_filter(query.group.trim(), record.find_group())
        && matches_filter(query.plugin.trim(), &record.plugin)
        && matches_filter(query.node.trim(), &record.node)
        && matches_filter(query.change.trim(), &number.unwrap_or_default())
}

fn is_by_machine(record: &AuditRecord) -> bool {
    record.who == CONTROL_PLANE || record.who.starts_with("node/")
}

/// Whether the page hides the records of machines. The parameter `by` is `people`, `all` or absent.
fn shows_only_people(query: &Parameters) -> bool {
    match query.by.as_str() {
        "people" => true,
        // By default they are hidden, unless the viewer searches for an author.
        "" => query.who.trim().is_empty(),
        _ => false,
    }
}

/// The audit log calls every replacement of a release an upgrade, and cannot change that word,
/// because its records are hashed. The operation, if it is still kept, has the exact verb.
fn name_replacement(operation: Option<&OperationView>) -> &str {
    match operation {
        Some(operation) if operation.undo_to > 0 => "undo",
        Some(operation) => operation.verb(),
        None => "replace",
    }
}

fn rename_upgrades(records: &mut [AuditRecord], request: &PageRequest) {
    let operations = request.operation_outlines();
    for record in records
        .iter_mut()
        .filter(|record| record.verb == OperationKind::Upgrade)
    {
        let operation = operations
            .iter()
            .find(|operation| operation.id == record.operation);
        record.verb = name_replacement(operation).into();
    }
}

/// For the template: the beginning of a record's detail, with short digests.
fn shorten_detail(detail: &str) -> String {
    let words: Vec<_> = detail.split(' ').map(shorten_if_digest).collect();
    clip(&words.join(" "))
}

fn shorten_if_digest(word: &str) -> String {
    let bare = word.trim_end_matches([',', ';']);
    if bare.parse::<Digest>().is_ok() {
        word.replace(bare, short_digest(bare))
    } else {
        word.to_owned()
    }
}

pub(super) fn render(request: &PageRequest) -> Result<Content, Fault> {
    let query = &request.query;
    let log = request.reads().audit(&AuditRequest::default());
    let dropped = log.count.saturating_sub(log.records.len() as u64);

    let only_people = shows_only_people(query);
    let (hidden, shown): (Vec<_>, Vec<_>) = log
        .records
        .into_iter()
        .rev()
        .filter(|record| matches_query(record, query))
        .partition(|record| only_people && is_by_machine(record));
    let (mut records, paging) = Paging::paginate(shown, PAGE_SIZE, request);
    rename_upgrades(&mut records, request);

    let filters = [
        Filter::new("who", "Who", &query.who),
        Filter::new("group", "Group", &query.group),
        Filter::new("plugin", "Plugin", &query.plugin),
        Filter::new("node", "Node", &query.node),
        Filter::new("change", "Change", &query.change),
    ];
    let mut parameters: Vec<_> = filters
        .iter()
        .map(|filter| (filter.key, filter.value))
        .collect();
    parameters.push(("by", "all"));

    Ok(Content::new(
        "Audit",
        &AuditPage {
            filters,
            only_people,
            hidden: hidden.len(),
            show_all_link: link::with_query("/audit", &parameters),
            records,
            paging,
            dropped,
        },
    ))
}
