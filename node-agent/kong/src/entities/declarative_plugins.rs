//! Reads the declarative configuration of a node without a database: its plugins and what they are
//! attached to.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs::File;
use std::path::Path;

use kctl_host::regular_file;
use kctl_host::rights::Rights;
use kctl_kong_config::declarative::{self, DeclaredEntities};
use kctl_kong_config::ordering::{Dependent, depends_on};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Entity, Failure};

use crate::admin_api::format_scope;

/// Largest declarative configuration that the agent reads, in bytes.
const MAX_BYTES: u64 = 256 << 20;

/// The plugin entities in a declarative configuration.
#[derive(Debug, Default)]
pub struct DeclarativePlugins {
    /// Where the configuration is, for messages.
    pub place: String,
    pub text: String,
    /// Each entity, after the name of its plugin.
    plugins: Vec<(String, Entity)>,
}

impl DeclarativePlugins {
    /// Finds the plugins in `text`, which is YAML or JSON. `place` names its source in errors.
    ///
    /// # Errors
    /// `DECLARATIVE_CONFIG_INVALID`.
    pub fn parse(text: String, place: String) -> Result<Self, Failure> {
        let root = declarative::read(&text).map_err(|why| invalid(&place, why))?;
        let entities = DeclaredEntities::new(&root);
        let plugins = entities
            .plugins()
            .filter_map(|row| Some((row.name()?.to_owned(), to_entity(&entities, row))))
            .collect();
        Ok(Self {
            place,
            text,
            plugins,
        })
    }

    pub fn names(&self) -> BTreeSet<String> {
        self.plugins.iter().map(|(name, _)| name.clone()).collect()
    }

    pub fn entities_of(&self, plugin: &str) -> Vec<Entity> {
        let matching = self.plugins.iter().filter(|(name, _)| name == plugin);
        matching.map(|(_, entity)| entity.clone()).collect()
    }
}

/// Describes the configurations in `text` whose `ordering` names `plugin`.
///
/// # Errors
/// `DECLARATIVE_CONFIG_INVALID`.
pub fn find_orderings(text: &str, place: &str, plugin: &str) -> Result<Vec<Dependent>, Failure> {
    // Parsing a large file takes long.
    if !text.contains("ordering") {
        return Ok(Vec::new());
    }
    let root = declarative::read(text).map_err(|why| invalid(place, why))?;
    let entities = DeclaredEntities::new(&root);
    let mut found = Vec::new();
    for row in entities.plugins() {
        if depends_on(&row.own_fields().into(), plugin) {
            let name = row.name().unwrap_or_default();
            found.push(Dependent {
                plugin: name.to_owned(),
                description: format!("{} ({place})", entities.scope(row).subject(name)),
            });
        }
    }
    Ok(found)
}

pub fn invalid(place: impl Display, why: impl Display) -> Failure {
    Failure::new(Code::DECLARATIVE_CONFIG_INVALID, format!("{place}: {why}"))
}

/// Kong's settings name the file, so it is read with Kong's rights.
pub fn read_text(path: &Path, kong_rights: &Rights) -> Result<String, Failure> {
    text_of(
        &kong_rights.open(path).map_err(|e| unreadable(path, e))?,
        path,
    )
}

pub(super) fn text_of(file: &File, path: &Path) -> Result<String, Failure> {
    if file.metadata().map_err(|e| unreadable(path, e))?.len() > MAX_BYTES {
        return Err(unreadable(path, "it is too large"));
    }
    let bytes = regular_file::read_all(file).map_err(|e| unreadable(path, e))?;
    String::from_utf8(bytes).map_err(|_| unreadable(path, "save it with the encoding UTF-8"))
}

pub(super) fn unreadable(path: &Path, why: impl Display) -> Failure {
    invalid(
        path.display(),
        format!("this node's declarative configuration cannot be read: {why}"),
    )
}

fn to_entity(entities: &DeclaredEntities, row: &declarative::DeclaredEntity) -> Entity {
    let parts = entities.scope(row);
    let (scope, target) = format_scope(|kind| parts.get(kind));
    let id = row.fields.get("id").and_then(|id| id.as_str());
    Entity {
        id: id.unwrap_or_default().to_owned(),
        scope,
        target,
        // Only the tags are kept, which show whether the ingress controller made the entity.
        body: serde_json::json!({ "tags": row.fields.get("tags") }).to_string(),
        workspace: String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plugins_are_found_wherever_kong_accepts_them() {
        let text = "\
_format_version: '3.0'
services:
- name: s
  plugins:
  - name: hello
  routes:
  - name: r
    plugins:
    - name: hello
      config: {plugins: [{name: not-one}]}
consumers:
- username: c
  plugins:
  - name: hello
    route: r
plugins:
- name: hello
- name: cors
  service: {id: some-id}
";
        let declared = DeclarativePlugins::parse(text.into(), String::new()).unwrap();
        assert_eq!(
            declared.names(),
            ["cors", "hello"].map(str::to_owned).into()
        );
        let hello = declared.entities_of("hello");
        let targets: Vec<&str> = hello.iter().map(|entity| entity.target.as_str()).collect();
        assert_eq!(targets, ["service=s", "route=r", "route=r,consumer=c", ""]);
        assert_eq!(hello[2].scope, "route+consumer");
    }

    #[test]
    fn only_orderings_of_other_plugins_refer_to_a_plugin() {
        let text = "\
plugins:
- {name: cors, route: r, enabled: false, ordering: {after: {access: [acl, hello]}}}
- {name: acl, ordering: {before: {access: [hello-2]}}}
- {name: hello, ordering: {before: {access: [hello]}}}
";
        let found = find_orderings(text, "kong.yml", "hello").unwrap();
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].description, "cors for route r (kong.yml)");
    }

    #[test]
    fn an_empty_text_has_no_plugins() {
        let declared = DeclarativePlugins::parse(String::new(), String::new()).unwrap();
        assert!(declared.names().is_empty());
    }

    #[test]
    fn json_is_read_too() {
        let json = r#"{"plugins": [{"name": "hello", "route": "r"}]}"#;
        let declared = DeclarativePlugins::parse(json.into(), String::new()).unwrap();
        assert_eq!(declared.names().len(), 1);
    }
}
