//! Recognizes the entities of the Kong Ingress Controller by their tags, and names their Kubernetes
//! objects.
//!
//! The controller makes entities from Kubernetes objects, so a removal asks the user to delete
//! those objects.
#![deny(clippy::disallowed_methods)]

use std::collections::BTreeSet;

use kctl_protocol::spec::Entity;
use kctl_router::entities::row::texts;
use serde_json::Value;

/// The controller's default tag for its entities in a database.
const MANAGED_TAG: &str = "managed-by-ingress-controller";
/// Most objects that a message names.
const MAX_NAMED: usize = 10;
/// Longest name of a Kubernetes object.
const MAX_NAME_BYTES: usize = 253;

/// Whether the controller made this row of the Admin API.
pub fn is_from_controller(row: &Value) -> bool {
    tags(row).any(|tag| tag == MANAGED_TAG || tag.starts_with("k8s-name:"))
}

/// The command that deletes the object behind a plugin entity; `None` if its tags do not name
/// exactly one.
pub fn delete_command(row: &Value) -> Option<String> {
    let name = |key| tag_value(row, key).filter(|name| is_valid_name(name));
    match tag_value(row, "k8s-kind:")? {
        "KongPlugin" => Some(format!(
            "kubectl delete kongplugin {} -n {}",
            name("k8s-name:")?,
            name("k8s-namespace:")?
        )),
        "KongClusterPlugin" => Some(format!(
            "kubectl delete kongclusterplugin {}",
            name("k8s-name:")?
        )),
        _ => None,
    }
}

fn tags(row: &Value) -> impl Iterator<Item = &str> {
    texts(&row["tags"]).into_iter()
}

/// The value of the tag `key`, if it has exactly one. An annotation can add any tag, so a second
/// value may name another team's object.
fn tag_value<'a>(row: &'a Value, key: &str) -> Option<&'a str> {
    let values: BTreeSet<&str> = tags(row).filter_map(|tag| tag.strip_prefix(key)).collect();
    if values.len() > 1 {
        return None;
    }
    values.first().copied()
}

/// Accepts only what Kubernetes accepts, which is neither an option nor special to a shell.
fn is_valid_name(name: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    name.len() <= MAX_NAME_BYTES
        && name.starts_with(is_plain)
        && name.chars().all(|c| is_plain(c) || matches!(c, '-' | '.'))
}

/// The Kubernetes objects behind some plugin entities.
#[derive(Clone, Debug, Default)]
pub struct KubernetesObjects {
    commands: BTreeSet<String>,
    /// The controller made an entity whose tags do not identify its object.
    has_unnamed: bool,
}

impl KubernetesObjects {
    pub fn of(entities: &[Entity]) -> Self {
        let mut objects = Self::default();
        for entity in entities {
            objects.add(&serde_json::from_str(&entity.body).unwrap_or_default());
        }
        objects
    }

    pub fn add(&mut self, row: &Value) {
        match delete_command(row) {
            Some(command) => {
                self.commands.insert(command);
            }
            None => self.has_unnamed |= is_from_controller(row),
        }
    }

    /// What to delete, with the commands last so that they can be copied; `None` if the controller
    /// made no entity.
    pub fn advice(&self) -> Option<String> {
        if self.commands.is_empty() {
            let search = "kctl continues after you delete its Kubernetes objects; find them: \
                          kubectl get kongplugins,kongclusterplugins -A";
            return self.has_unnamed.then(|| search.to_owned());
        }

        let commands = Vec::from_iter(self.commands.iter().take(MAX_NAMED).cloned());
        let count_note = match self.commands.len() {
            all if all > MAX_NAMED => format!(" ({MAX_NAMED} of {all})"),
            _ => String::new(),
        };
        Some(format!(
            "kctl continues after you delete its Kubernetes objects{count_note}: {}",
            commands.join("; ")
        ))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn advice(rows: impl IntoIterator<Item = Value>) -> Option<String> {
        let mut objects = KubernetesObjects::default();
        rows.into_iter()
            .for_each(|tags| objects.add(&json!({ "tags": tags })));
        objects.advice()
    }

    #[test]
    fn only_one_valid_name_becomes_a_command() {
        let plugin = |name: &str| {
            json!([
                "k8s-kind:KongPlugin",
                "k8s-namespace:a",
                format!("k8s-name:{name}")
            ])
        };
        assert!(
            advice([plugin("v1.x-y")])
                .unwrap()
                .ends_with(": kubectl delete kongplugin v1.x-y -n a")
        );

        let bad = [
            "",
            "--all",
            "a b",
            "a;b",
            "$(a)",
            "a\nb",
            "A",
            &"a".repeat(254),
        ]
        .map(plugin);
        let unclear = [
            json!(["k8s-kind:KongClusterPlugin", "k8s-name:a", "k8s-name:b"]),
            json!(["k8s-kind:KongPlugin", "k8s-name:a"]),
            json!(["k8s-kind:Ingress", "k8s-name:a", "k8s-namespace:a"]),
            json!([MANAGED_TAG]),
        ];
        for tags in bad.into_iter().chain(unclear) {
            assert!(
                advice([tags.clone()])
                    .unwrap()
                    .ends_with("kongclusterplugins -A"),
                "{tags}"
            );
        }
        assert_eq!(advice([json!(null), json!({}), json!(["team-a", 7])]), None);
    }

    #[test]
    fn objects_are_named_once_and_the_list_is_bounded() {
        let rows =
            (0..50).map(|n| json!(["k8s-kind:KongClusterPlugin", format!("k8s-name:p{}", n / 2)]));
        let text = advice(rows).unwrap();
        assert!(
            text.contains("(10 of 25): kubectl delete kongclusterplugin p0; "),
            "{text}"
        );
        assert_eq!(text.matches("kubectl").count(), MAX_NAMED);
    }
}
