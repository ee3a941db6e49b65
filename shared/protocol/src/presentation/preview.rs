//! Describes what removing a plugin would do: where it is used, and the steps detach, disable and
//! purge. Each use is an entity: one plugin configuration in Kong.
//!
//! `references` in a preview counts all uses, while `entities` may list only some of them. If the
//! search for uses has failed, `unknown` has its error.
//!
//! Nodes without a database each have a copy of an entity, `declared_in` their declarative file.
//! Counts use the preview without these copies. The files to edit come from the full preview.

use std::collections::{BTreeMap, BTreeSet};

use crate::attention::{MAX_NAMED, join_names};
use crate::codes::Code;
use crate::operation::StepKind;
use crate::plural;
use crate::proto::v1::{EntityView, RemovePreview};
use crate::report::{Mark, ReportLine};

/// How many `kubectl` commands are listed; the rest are counted.
const MAX_COMMANDS: usize = 10;
/// Starts a line that is aligned with the description of a step.
const INDENTED_LINE: &str = "\n             ";

/// The plan of a removal, which the user sees before confirming it.
pub fn describe_removal(preview: &RemovePreview) -> String {
    describe_removal_until(preview, StepKind::Purge.as_str())
}

/// The plan in one line. It has details only if the removal needs more than kctl's usual steps.
pub fn summarize_removal(full_preview: &RemovePreview) -> ReportLine {
    let preview = &deduplicate(full_preview);
    let release = format!("{} {}", preview.plugin, preview.version);
    let entities = &preview.entities;
    let are_all_named = lists_all_uses(preview) && count_global(entities) == 0;
    let text = if are_all_named && (1..=MAX_NAMED).contains(&entities.len()) {
        let uses: Vec<_> = entities
            .iter()
            .map(|entity| entity.attached_to.join(" with "))
            .collect();
        format!("{release}, used by {}", uses.join(", "))
    } else {
        format!("{release}, {}", describe_uses(preview))
    };
    let line = ReportLine::new(Mark::Remove, text);
    let is_routine = !full_preview.entities.iter().any(is_deleted_by_user)
        && preview.orderings.is_empty()
        && preview.unknown.is_none();
    if is_routine {
        return line;
    }
    let detach = describe_orderings(preview) + &describe_detach(preview, &full_preview.entities);
    line.with_details(format!("kctl will {detach}").lines().map(str::trim))
}

/// Like [`describe_removal`], for a removal that may pause after `last_step`.
pub fn describe_removal_until(full_preview: &RemovePreview, last_step: &str) -> String {
    let preview = &deduplicate(full_preview);
    let release = format!("{} {}", preview.plugin, preview.version);
    let nodes = plural::count(preview.nodes, "node");
    let files = plural::count(preview.files, "file");
    let detach = describe_orderings(preview) + &describe_detach(preview, &full_preview.entities);

    let waves = preview.waves.join(",");
    let disable = format!("drop it from `plugins` and reload {nodes}, waves {waves}");

    let uses = describe_uses(preview);
    let mut text = format!("{release} is {uses}.\nRemoving will:\n");
    for (number, step, work) in [
        (1, StepKind::Detach, detach),
        (2, StepKind::Disable, disable),
    ] {
        text += &format!("  {number} {:8} {work}\n", step.as_str());
        if step.as_str() == last_step {
            return text + "It pauses there and keeps the files; you can continue or undo it.\n";
        }
    }
    text + &format!("  3 purge    delete {files} from {nodes} (the release stays in the store)\n")
}

/// Begins the step `detach` if other plugins are ordered before or after this one.
fn describe_orderings(preview: &RemovePreview) -> String {
    if preview.orderings.is_empty() {
        return String::new();
    }
    let configs = join_names(&preview.orderings);
    format!("wait until you remove it from the `ordering` of {configs},{INDENTED_LINE}then ")
}

/// Says who deletes the plugin's configurations: kctl or the user.
///
/// `all_entities` still has the copy of every node, because the user must edit each node's file.
fn describe_detach(preview: &RemovePreview, all_entities: &[EntityView]) -> String {
    if let Some(scan_error) = &preview.unknown {
        // Data planes have no Admin API; their configurations are on Kong's control plane.
        let text = if scan_error.code == Code::NO_ADMIN_API {
            "delete nothing: its configurations must be gone from the control plane already"
        } else {
            "delete every plugin configuration of it in Kong (kept for undo)"
        };
        return text.to_owned();
    }
    if preview.references == 0 {
        return "check again that there is nothing to delete".to_owned();
    }

    describe_deletion_by_user(all_entities, lists_all_uses(preview))
        .unwrap_or_else(|| describe_deletion_by_kctl(preview))
}

/// Tells the user which entities to delete; `None` if kctl deletes all. `is_complete` says whether
/// `entities` lists all uses.
fn describe_deletion_by_user(entities: &[EntityView], is_complete: bool) -> Option<String> {
    let files_to_edit = list_files_to_edit(entities, is_complete);
    let objects_to_delete = list_kubernetes_deletions(entities);
    let instruction = if !objects_to_delete.is_empty() {
        "wait until the ingress controller no longer configures it. Delete its objects:"
    } else if !files_to_edit.is_empty() {
        "wait until it is in no declarative configuration. Remove it from:"
    } else {
        return None;
    };
    let lines = [objects_to_delete, files_to_edit]
        .concat()
        .join(INDENTED_LINE);
    Some(format!("{instruction}{INDENTED_LINE}{lines}"))
}

fn describe_deletion_by_kctl(preview: &RemovePreview) -> String {
    let configs = plural::count(preview.references, "plugin configuration");
    let loss = describe_loss(preview);
    if preview.entities.iter().any(is_in_file) {
        format!("delete {configs} from the declarative files: {loss} it")
    } else {
        format!("delete {configs} in Kong (kept for undo): {loss} it")
    }
}

/// Every node without a database has its own copy of the same configuration. This keeps one of
/// them.
fn deduplicate(full_preview: &RemovePreview) -> RemovePreview {
    let mut preview = full_preview.clone();
    // Copies can only be recognized in a complete list. Otherwise keep the total of all nodes.
    if !lists_all_uses(full_preview) {
        return preview;
    }

    let mut distinct_uses = BTreeSet::new();
    preview.entities.retain(|entity| {
        if !is_in_file(entity) {
            return true;
        }
        distinct_uses.insert((entity.scope.clone(), entity.attached_to.clone()))
    });
    let dropped = full_preview.entities.len() - preview.entities.len();
    preview.references = preview
        .references
        .saturating_sub(u32::try_from(dropped).unwrap_or(u32::MAX));
    preview
}

/// Lines that say how to delete the objects of the ingress controller. One object can be behind
/// many entities.
fn list_kubernetes_deletions(entities: &[EntityView]) -> Vec<String> {
    let mut commands: BTreeSet<&str> = entities
        .iter()
        .filter(|entity| entity.from_ingress)
        .map(|entity| entity.delete_command.as_str())
        .collect();
    // The command is empty if the entity's tags do not name its object.
    let has_unnamed = commands.remove("");

    let mut lines: Vec<String> = commands
        .iter()
        .take(MAX_COMMANDS)
        .map(ToString::to_string)
        .collect();
    if commands.len() > MAX_COMMANDS {
        let more = commands.len() - MAX_COMMANDS;
        lines.push(format!("and {more} more; -o json lists them"));
    }
    if has_unnamed {
        lines.push(
            "some tags name no object; list all with: \
             kubectl get kongplugins,kongclusterplugins -A"
                .into(),
        );
    }
    lines
}

fn lists_all_uses(preview: &RemovePreview) -> bool {
    preview.references as usize <= preview.entities.len()
}

fn is_in_file(entity: &EntityView) -> bool {
    !entity.declared_in.is_empty()
}

/// Whether a person wrote the entity into a file, and neither kctl nor the ingress controller.
fn is_handwritten(entity: &EntityView) -> bool {
    is_in_file(entity) && !entity.managed && !entity.from_ingress
}

/// kctl deletes neither what people wrote into a file, nor what the ingress controller made.
fn is_deleted_by_user(entity: &EntityView) -> bool {
    is_handwritten(entity) || entity.from_ingress
}

fn is_global(entity: &EntityView) -> bool {
    entity.attached_to.is_empty()
}

/// A line for each file with handwritten entries, as in "kong-1: /etc/kong/kong.yml (route r-7)".
fn list_files_to_edit(entities: &[EntityView], is_complete: bool) -> Vec<String> {
    let mut uses_by_file = BTreeMap::<_, Vec<String>>::new();
    for entity in entities.iter().filter(|entity| is_handwritten(entity)) {
        let what = if is_global(entity) {
            "global".to_owned()
        } else {
            entity.attached_to.join(" with ")
        };
        uses_by_file
            .entry((&entity.node, &entity.declared_in))
            .or_default()
            .push(what);
    }

    let bound = if is_complete { "" } else { "at least " };
    uses_by_file
        .iter()
        .map(|((node, file), uses)| format!("{node}: {file} ({bound}{})", join_names(uses)))
        .collect()
}

/// Says what uses the plugin, as in "used by 2 routes and 1 service: route r-7, …".
fn describe_uses(preview: &RemovePreview) -> String {
    if let Some(why) = &preview.unknown {
        return format!(
            "maybe in use; its uses are not known: {} ({})",
            why.message, why.code
        );
    }
    if preview.references == 0 {
        return "used by nothing".into();
    }

    let named: Vec<String> = preview
        .entities
        .iter()
        .filter(|entity| !is_global(entity))
        .take(MAX_NAMED)
        .map(|entity| entity.attached_to.join(" with "))
        .collect();
    // A global use has no name, and the scopes already mention it.
    let total = preview.references as usize;
    let global = count_global(&preview.entities).min(total);
    let more = total - named.len() - global;

    let mut sentence = format!("used by {}", describe_scopes(preview));
    if !named.is_empty() {
        sentence += &format!(": {}", named.join(", "));
        if more > 0 {
            sentence += &format!(" and {more} more");
        }
    }
    sentence
}

fn count_global(entities: &[EntityView]) -> usize {
    entities.iter().filter(|entity| is_global(entity)).count()
}

/// Says what loses the plugin, as in "2 routes lose".
fn describe_loss(preview: &RemovePreview) -> String {
    // A single global use reads "all requests", which is plural too.
    let lose = if preview.references == 1 && count_global(&preview.entities) == 0 {
        "loses"
    } else {
        "lose"
    };
    format!("{} {lose}", describe_scopes(preview))
}

/// Counts the uses by scope, as in "2 routes and 1 service". If the preview does not list all uses,
/// gives only their total.
fn describe_scopes(preview: &RemovePreview) -> String {
    if !lists_all_uses(preview) {
        return describe_total(preview);
    }

    let mut counts: BTreeMap<&str, u32> = BTreeMap::new();
    for entity in &preview.entities {
        *counts.entry(entity.scope.as_str()).or_default() += 1;
    }
    let words: Vec<String> = counts
        .into_iter()
        .map(|(scope, count)| describe_scope(scope, count))
        .collect();
    match words.split_last() {
        Some((last, first)) if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        _ => words.concat(),
    }
}

/// Nodes without a database each count their own copy, so the total then names the nodes too.
fn describe_total(preview: &RemovePreview) -> String {
    let total = plural::count(preview.references, "configuration");
    let is_per_node = preview
        .entities
        .iter()
        .any(|entity| !entity.node.is_empty());
    if is_per_node {
        let asked_nodes = &preview.asked;
        format!("{total} on {asked_nodes}")
    } else {
        total
    }
}

fn describe_scope(scope: &str, count: u32) -> String {
    if scope == "global" {
        return "all requests (globally)".into();
    }
    let scope = scope.replace('_', " ");
    match scope.split_once('+') {
        // The scope `route+consumer` gives "1 route with consumer".
        Some((first, rest)) => format!(
            "{} with {}",
            plural::count(count, first),
            rest.replace('+', " and ")
        ),
        None => plural::count(count, &scope),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::v1::ErrorView;

    /// A preview with one entity for each pair of a scope and the objects that it is attached to.
    fn preview(scopes: &[(&str, &str)]) -> RemovePreview {
        let entity = |(scope, names): &(&str, &str)| EntityView {
            scope: (*scope).into(),
            attached_to: names
                .split('+')
                .filter(|n| !n.is_empty())
                .map(str::to_owned)
                .collect(),
            ..EntityView::default()
        };
        RemovePreview {
            plugin: "golden".into(),
            version: "1.0.0".into(),
            references: u32::try_from(scopes.len()).unwrap(),
            entities: scopes.iter().map(entity).collect(),
            ..RemovePreview::default()
        }
    }

    #[test]
    fn orderings_are_listed_also_for_an_unused_plugin() {
        let mut preview = preview(&[]);
        preview.orderings = vec!["cors (/plugins/1)".into()];
        let text = describe_removal(&preview);
        assert!(text.contains("`ordering` of cors (/plugins/1)"), "{text}");
    }

    #[test]
    fn uses_are_counted_by_scope_and_named() {
        for (entities, expected) in [
            (&[][..], "used by nothing"),
            (&[("route", "route r-7")], "used by 1 route: route r-7"),
            (
                &[
                    ("route", "route r-7"),
                    ("service", "service s"),
                    ("route", "route r-8"),
                ],
                "used by 2 routes and 1 service: route r-7, service s, route r-8",
            ),
            (&[("global", "")], "used by all requests (globally)"),
            (
                &[("route+consumer", "route r+consumer c"), ("global", "")],
                "used by all requests (globally) and 1 route with consumer: \
                 route r with consumer c",
            ),
        ] {
            assert_eq!(describe_uses(&preview(entities)), expected);
        }
    }

    #[test]
    fn uses_beyond_the_list_are_counted() {
        let mut many = preview(&[("route", "route r"); 12]);
        assert!(
            describe_uses(&many).ends_with("route r and 9 more"),
            "{}",
            describe_uses(&many)
        );
        many.references = 5_000;
        assert!(
            describe_uses(&many).starts_with("used by 5000 configurations: "),
            "{}",
            describe_uses(&many)
        );
        assert!(
            describe_removal(&many).contains("5000 configurations lose it"),
            "{}",
            describe_removal(&many)
        );
    }

    #[test]
    fn copies_of_a_configuration_count_once_and_every_file_is_named() {
        let mut both = preview(&[("route", "route r"), ("route", "route r")]);
        for (entity, node) in both.entities.iter_mut().zip(["kong-1", "kong-2"]) {
            entity.node = node.into();
            entity.declared_in = "/etc/kong/kong.yml".into();
        }
        let text = describe_removal(&both);
        assert!(text.contains("used by 1 route: route r"), "{text}");
        assert!(text.contains("kong-1: /etc"), "{text}");
        assert!(text.contains("kong-2: /etc"), "{text}");
    }

    #[test]
    fn kubernetes_objects_are_named_once_and_the_list_is_bounded() {
        // Twelve objects with two entities each, and one entity whose object is unknown.
        let mut many = preview(&[("route", "route r"); 25]);
        for (n, entity) in many.entities.iter_mut().enumerate() {
            entity.from_ingress = true;
            if n < 24 {
                entity.delete_command = format!("kubectl delete kongclusterplugin p{}", n / 2);
            }
        }
        let text = describe_removal(&many);
        assert_eq!(
            text.matches("kubectl delete").count(),
            MAX_COMMANDS,
            "{text}"
        );
        assert!(text.contains("and 2 more; -o json"), "{text}");
        assert!(text.contains("kubectl get"), "{text}");
    }

    #[test]
    fn unknown_uses_are_not_guessed() {
        let mut unknown = preview(&[]);
        unknown.unknown = Some(ErrorView {
            code: "ADMIN_API_UNREACHABLE".into(),
            message: "no Admin API of group default answers".into(),
        });
        let text = describe_removal(&unknown);
        assert!(
            text.contains("not known: no Admin API of group default answers"),
            "{text}"
        );
        assert!(!text.contains("lose"), "{text}");
    }

    #[test]
    fn a_partial_list_of_copies_gives_the_sum_over_the_nodes() {
        let mut many = preview(&[("route", "route r"); 12]);
        for entity in &mut many.entities {
            entity.node = "a".into();
            entity.declared_in = "kong.yml".into();
        }
        many.references = 24;
        many.asked = "a, b".into();
        let text = describe_removal(&many);
        assert!(text.contains("by 24 configurations on a, b"), "{text}");
        assert_eq!(text.matches("kong.yml").count(), 1, "{text}");
    }
}
