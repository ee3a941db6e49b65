//! The first step of a comparison: validates one wanted entry, and resolves the names of its
//! service, route, consumer and consumer group to ids. It reports all problems of the entry at
//! once.
//!
//! An *entry* is a plugin configuration that the user wants. Those four references are its *scope*,
//! and `objects` has the services, routes and consumers that exist in Kong.

use kctl_protocol::codes::Code;
use uuid::Uuid;
use uuid::fmt::Hyphenated;

use super::ComparisonInput;
use crate::check::check;
use crate::entry::ConfigEntry;
use crate::problem::EntryProblem;
use crate::schema::Schema;
use crate::scope::{ResolveError, Scope, ScopeIndex};

/// An entry without problems of its own.
#[derive(Clone, Debug)]
pub(super) struct ResolvedEntry<'a> {
    /// The caller's number of the entry.
    pub index: usize,
    pub entry: &'a ConfigEntry,
    pub schema: &'a Schema,
    /// Ids of the objects.
    pub scope: Scope,
    /// The id that the user asks for, in lower case.
    pub id: Option<String>,
}

/// Collects the problems of one entry.
struct ProblemCollector {
    entry: usize,
    problems: Vec<EntryProblem>,
}

impl ProblemCollector {
    fn add(&mut self, code: Code, field: &str, message: String) {
        self.problems
            .push(EntryProblem::new(code, self.entry, field, message));
    }
}

pub(super) fn resolve<'a>(
    input: &ComparisonInput<'a>,
    objects: &ScopeIndex,
    index: usize,
    entry: &'a ConfigEntry,
) -> Result<ResolvedEntry<'a>, Vec<EntryProblem>> {
    let mut report = ProblemCollector {
        entry: index,
        problems: Vec::new(),
    };
    let scope = resolve_scope(entry, objects, &mut report);
    let id = parse_id(entry, &mut report);
    check_instance_name(entry, &mut report);
    check_tags(entry, &mut report);

    let Some(schema) = input.schemas.get(&entry.name) else {
        let message = format!(
            "Kong has no plugin `{}`: it is not enabled on the node",
            entry.name
        );
        let no_field = "";
        report.add(Code::CONFIG_PLUGIN_NOT_ENABLED, no_field, message);
        return Err(report.problems);
    };
    check_scope_is_allowed(entry, schema, &mut report);
    // This check needs a scope that was resolved completely.
    if report.problems.is_empty() {
        check_protocols(entry, &scope, objects, &mut report);
    }
    for finding in check(schema, &entry.config.unpack()) {
        report.add(finding.code, &finding.path, finding.message);
    }

    if report.problems.is_empty() {
        Ok(ResolvedEntry {
            index,
            entry,
            schema,
            scope,
            id,
        })
    } else {
        Err(report.problems)
    }
}

fn resolve_scope(
    entry: &ConfigEntry,
    objects: &ScopeIndex,
    report: &mut ProblemCollector,
) -> Scope {
    let mut scope = Scope::default();
    for (kind, text) in entry.scope.parts() {
        match objects.find(kind, text) {
            Ok(id) => scope.set(kind, Some(id.to_owned())),
            Err(ResolveError::Unknown) => {
                let message = kind.describe_unknown(text);
                report.add(Code::CONFIG_REFERENCE_UNKNOWN, kind.as_str(), message);
            }
            Err(ResolveError::Ambiguous(ids)) => {
                let ids = ids.join(", ");
                let message = format!(
                    "`{text}` means several {}s ({ids}); use an id",
                    kind.display_name()
                );
                report.add(Code::CONFIG_REFERENCE_AMBIGUOUS, kind.as_str(), message);
            }
        }
    }
    scope
}

fn check_scope_is_allowed(entry: &ConfigEntry, schema: &Schema, report: &mut ProblemCollector) {
    let kinds = entry.scope.parts().map(|(kind, _)| kind);
    for kind in kinds.filter(|kind| schema.forbidden_scopes.contains(kind)) {
        let message = format!(
            "the plugin `{}` cannot be limited to a {}",
            entry.name,
            kind.display_name()
        );
        report.add(Code::CONFIG_SCOPE_FORBIDDEN, kind.as_str(), message);
    }
}

fn parse_id(entry: &ConfigEntry, report: &mut ProblemCollector) -> Option<String> {
    let text = entry.id.as_ref()?;
    match Uuid::try_parse(text) {
        // `try_parse` also accepts other notations, which differ in length.
        Ok(id) if text.len() == Hyphenated::LENGTH => Some(id.hyphenated().to_string()),
        _ => {
            let message = format!("`{text}` is not a UUID");
            report.add(Code::CONFIG_ID_INVALID, "id", message);
            None
        }
    }
}

fn check_instance_name(entry: &ConfigEntry, report: &mut ProblemCollector) {
    let is_valid_char = |c: char| c.is_ascii_alphanumeric() || ".-_~".contains(c) || !c.is_ascii();
    let Some(name) = &entry.instance_name else {
        return;
    };
    if name.is_empty() || !name.chars().all(is_valid_char) {
        let message = format!(
            "the instance name `{name}` may only have letters, digits and the characters . - _ ~"
        );
        report.add(Code::CONFIG_INSTANCE_NAME_INVALID, "instance_name", message);
    }
}

/// Printable characters except `,` and `/`, which separate tags in Kong's queries.
fn is_valid_tag_char(c: char) -> bool {
    let is_printable = !c.is_ascii() || (' '..='~').contains(&c);
    is_printable && !matches!(c, ',' | '/')
}

fn check_tags(entry: &ConfigEntry, report: &mut ProblemCollector) {
    let is_valid = |tag: &str| !tag.is_empty() && tag.chars().all(is_valid_tag_char);
    for tag in entry.tags.iter().filter(|tag| !is_valid(tag)) {
        let message =
            format!("the tag `{tag}` must not be empty or contain `,`, `/` or control characters");
        report.add(Code::CONFIG_TAG_INVALID, "tags", message);
    }
}

/// Kong rejects a plugin whose protocols exclude its route, or all routes of its service. Kong's
/// validation endpoint misses this. Only a write fails, and only if the entity names protocols.
fn check_protocols(
    entry: &ConfigEntry,
    scope: &Scope,
    objects: &ScopeIndex,
    report: &mut ProblemCollector,
) {
    let Some(plugin_protocols) = &entry.protocols else {
        return;
    };
    let route_protocols = objects.protocols(scope).unwrap_or_default();
    let is_routed = |protocol: &String| route_protocols.contains(protocol.as_str());
    if route_protocols.is_empty() || plugin_protocols.iter().any(is_routed) {
        return;
    }
    let subject = if scope.route.is_some() {
        "the route has"
    } else {
        "the routes of the service have"
    };
    let route_protocols = route_protocols.into_iter().collect::<Vec<_>>().join(", ");
    let message = format!("none of the protocols fits: {subject} only {route_protocols}");
    report.add(Code::CONFIG_PROTOCOLS_MISMATCH, "protocols", message);
}
