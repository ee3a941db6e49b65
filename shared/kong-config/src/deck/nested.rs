//! Finds the plugins at the top of a file and under services, routes, consumers and consumer groups.

use std::collections::BTreeMap;

use super::field::{self, expected};
use super::known::{self, ENTITIES, PARENTS, TOP};
use super::node::Node;
use super::problem::{DeckProblems, FIELD_INVALID};
use crate::scope::{ScopeKind, by_custom_id};

/// A plugin in the file.
#[derive(Debug)]
pub(super) struct PluginNode<'a> {
    pub node: &'a Node,
    pub path: String,
    /// The entity around the plugin.
    pub parent: Option<Parent<'a>>,
}

/// The entities of all files.
#[derive(Debug, Default)]
pub(super) struct Entities<'a> {
    pub plugins: Vec<PluginNode<'a>>,
    /// How many there are of each other kind.
    pub others: BTreeMap<String, usize>,
}

impl<'a> Entities<'a> {
    /// Reads a field at the top of a file that is not one of [`TOP`].
    pub fn read(&mut self, kind: &'a str, list: &'a Node, problems: &mut DeckProblems) {
        if ENTITIES.contains(&kind) {
            return self.list(kind, list, kind, None, problems);
        }
        let walked = [
            "plugins",
            "services",
            "routes",
            "consumers",
            "consumer_groups",
        ];
        let meant = known::misspelt(kind, &walked);
        // Plugins can bring entities of their own, so unknown lists are fine if they cannot hide anything.
        let entities =
            (list.is_list() || list.is_null()) && list.elements().iter().all(Node::is_map);
        if meant.is_none() && !kind.starts_with('_') && entities {
            return self.count(kind, list.elements().len());
        }
        let hint = match meant {
            Some(meant) => format!("did you mean {meant}?"),
            None => known::suggestion(kind, &[TOP.as_slice(), &walked].concat()),
        };
        problems.unknown_field(list.at, kind, hint);
    }

    fn count(&mut self, kind: &str, more: usize) {
        if more > 0 {
            *self.others.entry(kind.to_owned()).or_default() += more;
        }
    }

    /// The recursion ends with the depth of the file.
    fn list(
        &mut self,
        kind: &'a str,
        list: &'a Node,
        path: &str,
        parent: Option<Parent<'a>>,
        problems: &mut DeckProblems,
    ) {
        for (index, node) in field::list(list, path, problems).iter().enumerate() {
            let path = format!("{path}[{index}]");
            if !node.is_map() {
                expected("a map", node, &path, problems);
            } else if kind == "plugins" {
                self.plugins.push(PluginNode { node, path, parent });
            } else {
                self.count(kind, 1);
                self.children(kind, node, &path, problems);
            }
        }
    }

    fn children(&mut self, kind: &str, entity: &'a Node, path: &str, problems: &mut DeckProblems) {
        for (key, value) in entity.entries() {
            let path = || format!("{path}.{}", key.text);
            match key.text.as_str() {
                "plugins" => {
                    let parent = Parent::new(kind, entity);
                    if parent.is_none() && !value.elements().is_empty() {
                        let message = "plugins need a service, route, consumer or group with a name or id around them";
                        let hint = "add a name, or move the plugins to the top";
                        problems.add(FIELD_INVALID, value.at, &path(), message, hint);
                    }
                    self.list("plugins", value, &path(), parent, problems);
                }
                // These are members of the group, which are declared elsewhere.
                "consumers" if kind == "consumer_groups" => {}
                // Some entities have a field of the same name that lists ids.
                name if ENTITIES.contains(&name) && value.elements().iter().all(Node::is_map) => {
                    self.list(name, value, &path(), None, problems);
                }
                name => {
                    if let Some(meant) = known::misspelt(name, &["plugins", "routes"]) {
                        problems.unknown_field(value.at, &path(), format!("did you mean {meant}?"));
                    }
                }
            }
        }
    }
}

/// A service, route, consumer or consumer group with plugins in it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Parent<'a> {
    pub part: ScopeKind,
    name: Option<&'a str>,
    id: Option<&'a str>,
    custom_id: Option<&'a str>,
}

impl<'a> Parent<'a> {
    /// `None` if nothing identifies it.
    fn new(kind: &str, entity: &'a Node) -> Option<Self> {
        let (_, part, name) = PARENTS.iter().find(|(parent, ..)| *parent == kind)?;
        let written = |key: &str| {
            entity
                .get(key)
                .and_then(Node::written)
                .filter(|text| !text.is_empty())
        };
        let [name, id, custom_id] = [*name, "id", "custom_id"].map(written);
        name.or(id).or(custom_id).map(|_| Self {
            part: *part,
            name,
            id,
            custom_id,
        })
    }

    /// How its plugins refer to it.
    pub fn reference(self) -> String {
        self.name.or(self.id).map_or_else(
            || by_custom_id(self.custom_id.unwrap_or_default()),
            str::to_owned,
        )
    }

    pub fn is_meant_by(self, text: &str) -> bool {
        self.name == Some(text)
            || self.id.is_some_and(|id| id.eq_ignore_ascii_case(text))
            || self
                .custom_id
                .is_some_and(|id| id == text || by_custom_id(id) == text)
    }
}
