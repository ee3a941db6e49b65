//! Finds the plugins at the top of a decK file and under services, routes, consumers and consumer
//! groups.
//!
//! Of all other entities it notes only names and counts, because kctl leaves them to decK.

use std::collections::BTreeMap;

use super::field::{self, report_wrong_type};
use super::known::{self, ENTITY_KINDS, HEADER_FIELDS};
use super::node::Node;
use super::problem::{DeckProblems, FIELD_INVALID};
use crate::scope::{DeclaredObject, ScopeKind, by_custom_id};

/// The top-level lists that usually hold plugins. A typo in one of them would hide its plugins.
const PLUGIN_HOLDERS: [&str; 5] = [
    "plugins",
    "services",
    "routes",
    "consumers",
    "consumer_groups",
];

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
    /// Those that plugins can be limited to.
    pub objects: Vec<DeclaredObject>,
}

impl<'a> Entities<'a> {
    /// Reads a field at the top of a file that is not one of [`HEADER_FIELDS`].
    pub fn read(&mut self, kind: &'a str, list: &'a Node, problems: &mut DeckProblems) {
        if ENTITY_KINDS.contains(&kind) {
            // At the top of the file, a list's path is its name, and no entity surrounds it.
            let path = kind;
            let parent = None;
            return self.read_list(kind, list, path, parent, problems);
        }

        let correction = known::correct_typo(kind, &PLUGIN_HOLDERS);
        if correction.is_none() && looks_like_custom_entities(kind, list) {
            return self.add_to_count(kind, list.elements().len());
        }

        let hint = match correction {
            Some(correction) => format!("did you mean {correction}?"),
            None => {
                known::suggest_field(kind, &[HEADER_FIELDS.as_slice(), &PLUGIN_HOLDERS].concat())
            }
        };
        problems.add_unknown_field(list.at, kind, hint);
    }

    fn add_to_count(&mut self, kind: &str, more: usize) {
        if more > 0 {
            *self.others.entry(kind.to_owned()).or_default() += more;
        }
    }

    /// Reads a list of entities of one kind. The parser's depth limit bounds the recursion.
    fn read_list(
        &mut self,
        kind: &'a str,
        list: &'a Node,
        path: &str,
        parent: Option<Parent<'a>>,
        problems: &mut DeckProblems,
    ) {
        for (index, node) in field::read_list(list, path, problems).iter().enumerate() {
            let path = format!("{path}[{index}]");
            if !node.is_map() {
                report_wrong_type("a map", node, &path, problems);
            } else if kind == "plugins" {
                self.plugins.push(PluginNode { node, path, parent });
            } else {
                self.add_to_count(kind, 1);
                if let Some(parent) = Parent::new(kind, node) {
                    self.objects.push(parent.to_object());
                }
                self.read_children(kind, node, &path, problems);
            }
        }
    }

    /// Reads the plugins and other entities that are nested in one entity.
    fn read_children(
        &mut self,
        kind: &str,
        entity: &'a Node,
        path: &str,
        problems: &mut DeckProblems,
    ) {
        for (key, value) in entity.entries() {
            let path = || format!("{path}.{}", key.text);
            match key.text.as_str() {
                "plugins" => {
                    let parent = Parent::new(kind, entity);
                    if parent.is_none() && !value.elements().is_empty() {
                        let message = "plugins need a service, route, \
                            consumer or group with a name or id around them";
                        let hint = "add a name, or move the plugins to the top";
                        problems.add(FIELD_INVALID, value.at, &path(), message, hint);
                    }
                    self.read_list("plugins", value, &path(), parent, problems);
                }
                // These are members of the group, which are declared elsewhere.
                "consumers" if kind == "consumer_groups" => {}
                // A nested list of entities. A list of ids can have the same name, but has no maps.
                name if ENTITY_KINDS.contains(&name)
                    && value.elements().iter().all(Node::is_map) =>
                {
                    // Only plugins need their parent, and these are other entities.
                    self.read_list(name, value, &path(), None, problems);
                }
                name => {
                    if let Some(correction) = known::correct_typo(name, &["plugins", "routes"]) {
                        problems.add_unknown_field(
                            value.at,
                            &path(),
                            format!("did you mean {correction}?"),
                        );
                    }
                }
            }
        }
    }
}

/// Whether an unknown top-level field may hold a kind of entities that a plugin defines.
fn looks_like_custom_entities(name: &str, value: &Node) -> bool {
    let looks_like_header_field = name.starts_with('_');
    if looks_like_header_field {
        return false;
    }
    value.is_null() || (value.is_list() && value.elements().iter().all(Node::is_map))
}

/// A service, route, consumer or consumer group: an entity in which plugins can be nested.
#[derive(Clone, Copy, Debug)]
pub(super) struct Parent<'a> {
    pub scope_kind: ScopeKind,
    name: Option<&'a str>,
    id: Option<&'a str>,
    custom_id: Option<&'a str>,
}

impl<'a> Parent<'a> {
    /// Returns `None` if entities of this kind have no plugins, or this one has no name, id or
    /// custom id.
    fn new(kind: &str, entity: &'a Node) -> Option<Self> {
        let scope_kind = known::parent_kind(kind)?;
        let text_of = |key: &str| {
            entity
                .get(key)
                .and_then(Node::scalar_text)
                .filter(|text| !text.is_empty())
        };
        let parent = Self {
            scope_kind,
            name: text_of(known::name_field(scope_kind)),
            id: text_of("id"),
            custom_id: text_of("custom_id"),
        };
        let is_identified =
            parent.name.is_some() || parent.id.is_some() || parent.custom_id.is_some();
        is_identified.then_some(parent)
    }

    /// The text for the scope of the nested plugins: the name, else the id, else the custom id.
    pub fn reference(self) -> String {
        self.name.or(self.id).map_or_else(
            || by_custom_id(self.custom_id.unwrap_or_default()),
            str::to_owned,
        )
    }

    fn to_object(self) -> DeclaredObject {
        DeclaredObject {
            kind: self.scope_kind,
            name: self.name.map(str::to_owned),
            id: self.id.map(str::to_owned),
            custom_id: self.custom_id.map(str::to_owned),
        }
    }

    pub fn is_referenced_by(self, text: &str) -> bool {
        self.name == Some(text)
            || self.id.is_some_and(|id| id.eq_ignore_ascii_case(text))
            || self
                .custom_id
                .is_some_and(|id| id == text || by_custom_id(id) == text)
    }
}
