//! Parses a declarative configuration: YAML or JSON with all entities of a node.
//!
//! [`parse`] checks the top-level keys, validates each entity with its schema, and then looks for
//! duplicates and dangling references. Errors have Kong's wording, and are nested like the file.

mod entry;
mod error_text;
mod error_tree;
mod flattened;
mod ids;
mod tree;

use serde_json::{Map, Value, json};
use serde_saphyr::{MergeKeyPolicy, budget, serde_yaml};

use super::{Data, KINDS, lua_text};
use crate::kong::encoding;
use tree::EntityTree;

/// As deep as `serde_json` reads the stored entities back.
const MAX_DEPTH: usize = 128;

/// A valid declarative configuration.
#[derive(Debug)]
pub struct ParsedConfig {
    pub data: Data,
    /// Whether it has `_transform: false`, which says that its values are in their stored form.
    pub is_transformed: bool,
}

/// Why a declarative configuration was refused.
#[derive(Debug)]
pub struct ParseError {
    /// Kong's human-readable message, with nested errors indented.
    pub text: String,
    /// Errors by entity and field, for the Admin API; absent when the text is no YAML.
    fields: Option<Value>,
    /// The parsed file, from which [`Self::flatten`] quotes the invalid entities.
    document: Value,
    /// Whether Kong's own Lua code throws on this input, so that the Admin API answers 500.
    pub is_thrown: bool,
}

impl ParseError {
    /// An error without details.
    pub fn plain(text: String) -> Box<Self> {
        Box::new(Self {
            text,
            fields: None,
            document: Value::Null,
            is_thrown: false,
        })
    }

    /// An error with details by entity and field.
    fn invalid(errors: Map<String, Value>, document: Value) -> Box<Self> {
        let fields = Value::Object(errors);
        Box::new(Self {
            text: error_text::render(&fields),
            fields: Some(fields),
            document,
            is_thrown: false,
        })
    }

    /// An input on which Kong's own Lua code throws.
    pub fn thrown(text: String) -> Box<Self> {
        Box::new(Self {
            is_thrown: true,
            ..*Self::plain(text)
        })
    }

    /// The `message` of the Admin API's answer.
    pub fn message(&self) -> String {
        format!(
            "declarative config is invalid: {}",
            lua_text::one_line(&self.fields())
        )
    }

    /// The errors by entity and field.
    pub fn fields(&self) -> Value {
        self.fields
            .clone()
            .unwrap_or_else(|| json!({"error": self.text}))
    }

    /// Moves the errors of entities out of [`Self::fields`] into a flat list, for
    /// `flatten_errors=1`. `None` if the text is no configuration at all.
    pub fn flatten(&mut self) -> Option<Value> {
        let fields = self.fields.as_mut()?;
        Some(flattened::take(&mut self.document, fields))
    }
}

/// Why an entity is refused.
#[derive(Debug)]
pub enum EntityError {
    /// Errors by field.
    Fields(Value),
    /// The Lua code of the validation threw this error.
    Thrown(String),
}

/// Takes a kind, such as `services`, and an entity's fields. Validates them, and returns the entity
/// with its defaults.
pub type ApplySchemaFn<'a> = dyn FnMut(&str, &Value) -> Result<Value, EntityError> + 'a;

/// Top-level lists that Kong knows and the stand-in ignores.
const OTHER_KINDS: [&str; 15] = [
    "upstreams",
    "targets",
    "certificates",
    "snis",
    "ca_certificates",
    "vaults",
    "keys",
    "key_sets",
    "filter_chains",
    "acls",
    "basicauth_credentials",
    "hmacauth_credentials",
    "jwt_secrets",
    "oauth2_credentials",
    "oauth2_tokens",
];

/// Top-level keys that are not lists of entities.
const META_KEYS: [&str; 4] = ["_format_version", "_transform", "_comment", "_ignore"];

/// Reads a configuration, and validates each entity with `apply_schema`.
pub fn parse(
    text: &str,
    apply_schema: &mut ApplySchemaFn<'_>,
) -> Result<ParsedConfig, Box<ParseError>> {
    let root = parse_top_level_object(text)?;

    let mut errors = root_errors(&root);
    let mut tree = EntityTree::new(&root);
    let has_root_errors = !errors.is_empty();
    let entity_errors = tree
        .validate(has_root_errors, apply_schema)
        .map_err(ParseError::thrown)?;
    errors.extend(entity_errors);
    if !errors.is_empty() {
        return Err(ParseError::invalid(errors, root));
    }

    let conflicts = tree.find_conflicts().map_err(ParseError::thrown)?;
    if !conflicts.is_empty() {
        // These errors quote each entity with the id that Kong has derived from its name.
        return Err(ParseError::invalid(conflicts, tree.with_ids(root)));
    }

    let mut data = Data {
        hash: encoding::md5(text.as_bytes()),
        entities: tree.entities(),
        ..Data::default()
    };
    if data.entities.is_empty() {
        // Kong reports a fixed hash for a configuration without entities.
        super::EMPTY_HASH.clone_into(&mut data.hash);
    }
    Ok(ParsedConfig {
        data,
        is_transformed: root["_transform"] == false,
    })
}

fn parse_top_level_object(text: &str) -> Result<Value, Box<ParseError>> {
    let root = first_document(text).map_err(|error| {
        ParseError::plain(format!("failed parsing declarative configuration: {error}"))
    })?;
    // Kong's own Lua code crashes on a list, with this message.
    if root.is_array() {
        return Err(ParseError::thrown(
            "attempt to concatenate local 'item' (a nil value)".to_owned(),
        ));
    }
    if !root.is_object() {
        let text = "failed parsing declarative configuration: expected an object";
        return Err(ParseError::plain(text.to_owned()));
    }
    Ok(root)
}

/// Kong accepts a byte order mark and merge keys, and ignores further documents.
fn first_document(text: &str) -> Result<Value, serde_saphyr::Error> {
    let options = serde_yaml! {
        merge_keys: MergeKeyPolicy::Merge,
        // Kong takes a file of any size. The limits on depth and on copies stay.
        budget: budget! {
            max_events: usize::MAX,
            max_nodes: usize::MAX,
            max_aliases: usize::MAX,
            max_anchors: usize::MAX,
            max_merge_keys: usize::MAX,
            max_depth: MAX_DEPTH,
            enforce_alias_anchor_ratio: false,
        },
        with_snippet: false,
    };
    let mut documents = serde_saphyr::iter_from_str_with_options(text, options);
    documents.next().unwrap_or(Ok(Value::Null))
}

/// Checks the top-level keys of the file.
fn root_errors(root: &Value) -> Map<String, Value> {
    let mut errors = Map::new();
    let version_error = match &root["_format_version"] {
        Value::Null => Some("required field missing"),
        Value::String(text) if ["1.1", "2.1", "3.0"].contains(&text.as_str()) => None,
        Value::String(_) => Some("expected one of: 1.1, 2.1, 3.0"),
        _ => Some("expected a string"),
    };
    if let Some(error) = version_error {
        errors.insert("_format_version".to_owned(), json!(error));
    }

    for (key, value) in root.as_object().into_iter().flatten() {
        if let Some(error) = top_level_key_error(key, value) {
            errors.insert(key.clone(), json!(error));
        }
    }
    errors
}

fn top_level_key_error(key: &str, value: &Value) -> Option<&'static str> {
    if META_KEYS.contains(&key) {
        return None;
    }
    let is_entity_list = KINDS.contains(&key) || OTHER_KINDS.contains(&key);
    if !is_entity_list {
        return Some("unknown field");
    }
    match value {
        Value::Array(_) | Value::Null => None,
        // In Lua, `{}` is also an empty list.
        Value::Object(fields) if fields.is_empty() => None,
        _ => Some("expected an array"),
    }
}
