//! Describes what removing a plugin would do: its uses and the three steps.

use std::collections::{BTreeMap, BTreeSet};

use crate::codes::Code;
use crate::plural;
use crate::proto::v1::{EntityView, RemovePreview};

/// How many uses of the plugin are listed by name; the rest are counted.
const NAMED: usize = 10;

/// The plan of a removal, which the user sees before confirming it.
pub fn plan(found: &RemovePreview) -> String {
    let preview = &without_repetitions(found);
    let RemovePreview {
        plugin,
        version,
        nodes,
        files,
        ..
    } = preview;
    let nodes = plural::count(nodes, "node");
    let files = plural::count(files, "file");
    let in_files = preview.entities.iter().any(|e| !e.declared_in.is_empty());
    let theirs = found
        .entities
        .iter()
        .filter(|e| !e.declared_in.is_empty() && !e.managed && !e.from_ingress);
    let theirs: Vec<String> = theirs.map(declared).collect();
    let objects = kubernetes_objects(&found.entities);

    let detach = match (&preview.unknown, preview.references) {
        (None, 1..) if !objects.is_empty() => format!(
            "wait until the ingress controller no longer configures it. Delete its objects:\n             {}",
            [objects, theirs].concat().join("\n             ")
        ),
        (None, 1..) if !theirs.is_empty() => format!(
            "wait until it is in no declarative configuration. Remove it from:\n             {}",
            theirs.join("\n             ")
        ),
        (None, count @ 1..) if in_files => {
            let what = plural::count(count, "plugin configuration");
            format!(
                "delete {what} from the declarative files: {} it",
                losers(preview)
            )
        }
        (Some(why), _) if why.code == Code::NO_ADMIN_API.as_str() => {
            "delete nothing: its configurations must be gone from the control plane already"
                .to_owned()
        }
        (Some(_), _) => {
            "delete every plugin configuration of it in Kong (kept for undo)".to_owned()
        }
        (None, 0) => "check again that there is nothing to delete".to_owned(),
        (None, count) => {
            format!(
                "delete {} in Kong (kept for undo): {} it",
                plural::count(count, "plugin configuration"),
                losers(preview)
            )
        }
    };

    format!(
        "{plugin} {version} {}\nRemoving will:\n  1 detach   {detach}\n  2 disable  drop it from `plugins` and reload {nodes}, waves {}\n  \
         3 purge    delete {files} from {nodes} (the release stays in the store)\n",
        used(preview),
        preview.waves.join(",")
    )
}

/// Every node without a database has its own copy of the same configuration. This keeps one of them.
fn without_repetitions(found: &RemovePreview) -> RemovePreview {
    let mut preview = found.clone();
    let mut seen = BTreeSet::new();
    let is_new = |e: &EntityView| {
        e.declared_in.is_empty() || seen.insert((e.scope.clone(), e.attached_to.clone()))
    };
    preview.entities.retain(is_new);
    let dropped = found.entities.len() - preview.entities.len();
    preview.references = preview
        .references
        .saturating_sub(u32::try_from(dropped).unwrap_or(u32::MAX));
    preview
}

/// Lines that say how to delete the objects of the ingress controller. One object can be behind many entities.
fn kubernetes_objects(entities: &[EntityView]) -> Vec<String> {
    let mut commands: BTreeSet<&str> = entities
        .iter()
        .filter(|e| e.from_ingress)
        .map(|e| e.delete_command.as_str())
        .collect();
    let has_unnamed = commands.remove("");

    let mut lines: Vec<String> = commands
        .iter()
        .take(NAMED)
        .map(ToString::to_string)
        .collect();
    if commands.len() > NAMED {
        lines.push(format!(
            "and {} more; -o json lists them",
            commands.len() - NAMED
        ));
    }
    if has_unnamed {
        lines.push(
            "some tags name no object; list all with: kubectl get kongplugins,kongclusterplugins -A".into(),
        );
    }
    lines
}

/// "kong-1: /etc/kong/kong.yml (route r-7)".
fn declared(entity: &EntityView) -> String {
    let what = if entity.attached_to.is_empty() {
        "global".to_owned()
    } else {
        entity.attached_to.join(" with ")
    };
    format!("{}: {} ({what})", entity.node, entity.declared_in)
}

/// "is used by 2 routes and 1 service: route r-7, …."
fn used(preview: &RemovePreview) -> String {
    if let Some(why) = &preview.unknown {
        return format!(
            "may be in use; its uses are not known: {} ({})",
            why.message, why.code
        );
    }
    if preview.references == 0 {
        return "is used by nothing.".into();
    }
    let named: Vec<String> = preview
        .entities
        .iter()
        .filter(|e| !e.attached_to.is_empty())
        .take(NAMED)
        .map(|e| e.attached_to.join(" with "))
        .collect();
    let more = preview.references as usize
        - named.len()
        - global(&preview.entities).min(preview.references as usize);
    let names = match (named.is_empty(), more) {
        (true, _) => ".".to_owned(),
        (false, 0) => format!(": {}.", named.join(", ")),
        (false, more) => format!(": {} and {more} more.", named.join(", ")),
    };
    format!("is used by {}{names}", scopes(preview))
}

fn global(entities: &[EntityView]) -> usize {
    entities.iter().filter(|e| e.attached_to.is_empty()).count()
}

/// "2 routes lose".
fn losers(preview: &RemovePreview) -> String {
    let lose = if preview.references == 1 && global(&preview.entities) == 0 {
        "loses"
    } else {
        "lose"
    };
    format!("{} {lose}", scopes(preview))
}

/// "2 routes and 1 service"; only the number of configurations if not all are listed.
fn scopes(preview: &RemovePreview) -> String {
    if preview.references as usize > preview.entities.len() {
        return plural::count(preview.references, "configuration");
    }
    let mut counts: BTreeMap<&str, u32> = BTreeMap::new();
    for entity in &preview.entities {
        *counts.entry(entity.scope.as_str()).or_default() += 1;
    }
    let words: Vec<String> = counts
        .into_iter()
        .map(|(scope, count)| words(scope, count))
        .collect();
    match words.split_last() {
        Some((last, first)) if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        _ => words.concat(),
    }
}

fn words(scope: &str, count: u32) -> String {
    match scope {
        "global" => "all requests (globally)".into(),
        one => match one.replace('_', " ").split_once('+') {
            // "1 route with consumer".
            Some((first, rest)) => {
                format!(
                    "{} with {}",
                    plural::count(count, first),
                    rest.replace('+', " and ")
                )
            }
            None => plural::count(count, &one.replace('_', " ")),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::v1::ErrorView;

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
    fn uses_are_counted_by_scope_and_named() {
        for (entities, expected) in [
            (&[][..], "is used by nothing."),
            (&[("route", "route r-7")], "is used by 1 route: route r-7."),
            (
                &[
                    ("route", "route r-7"),
                    ("service", "service s"),
                    ("route", "route r-8"),
                ],
                "is used by 2 routes and 1 service: route r-7, service s, route r-8.",
            ),
            (&[("global", "")], "is used by all requests (globally)."),
            (
                &[("route+consumer", "route r+consumer c"), ("global", "")],
                "is used by all requests (globally) and 1 route with consumer: route r with consumer c.",
            ),
        ] {
            assert_eq!(used(&preview(entities)), expected);
        }
    }

    #[test]
    fn uses_beyond_the_list_are_counted() {
        let mut many = preview(&[("route", "route r"); 12]);
        assert!(
            used(&many).ends_with("route r and 2 more."),
            "{}",
            used(&many)
        );
        many.references = 5_000;
        assert!(
            used(&many).starts_with("is used by 5000 configurations: "),
            "{}",
            used(&many)
        );
        assert!(
            plan(&many).contains("5000 configurations lose it"),
            "{}",
            plan(&many)
        );
    }

    #[test]
    fn copies_of_a_configuration_count_once_and_every_file_is_named() {
        let mut both = preview(&[("route", "route r"), ("route", "route r")]);
        for (entity, node) in both.entities.iter_mut().zip(["kong-1", "kong-2"]) {
            (entity.node, entity.declared_in) = (node.into(), "/etc/kong/kong.yml".into());
        }
        let text = plan(&both);
        assert!(text.contains("is used by 1 route: route r."), "{text}");
        assert!(text.contains("kong-1: /etc"), "{text}");
        assert!(text.contains("kong-2: /etc"), "{text}");
    }

    #[test]
    fn kubernetes_objects_are_named_once_and_the_list_is_bounded() {
        let mut many = preview(&[("route", "route r"); 25]);
        for (n, entity) in many.entities.iter_mut().enumerate() {
            entity.from_ingress = true;
            if n < 24 {
                entity.delete_command = format!("kubectl delete kongclusterplugin p{}", n / 2);
            }
        }
        let text = plan(&many);
        assert_eq!(text.matches("kubectl delete").count(), NAMED, "{text}");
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
        let text = plan(&unknown);
        assert!(
            text.contains("not known: no Admin API of group default answers"),
            "{text}"
        );
        assert!(!text.contains("lose"), "{text}");
    }
}
