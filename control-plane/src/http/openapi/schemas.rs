//! Derives a JSON Schema from each protobuf message that the OpenAPI document uses.
//!
//! While the document is built, [`Schemas`] hands out `$ref`s and records their messages. At the
//! end, [`Schemas::into_components`] writes the schemas that these references point to.

use std::collections::{BTreeMap, BTreeSet};

use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde_json::{Map, Value, json};

use super::comments::{comment, with_description};
use crate::http::rpc::json::{TIMESTAMP, is_omitted_when_empty};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Direction {
    Request,
    Response,
}

/// Collects the messages that operations refer to.
#[derive(Default)]
pub(super) struct Schemas {
    /// By name: each message, and the directions in which it is sent.
    messages: BTreeMap<String, (MessageDescriptor, BTreeSet<Direction>)>,
}

impl Schemas {
    pub fn request(&mut self, message: &MessageDescriptor) -> Value {
        self.add(message, Direction::Request);
        reference(message.name())
    }

    pub fn response(&mut self, message: &MessageDescriptor) -> Value {
        self.add(message, Direction::Response);
        reference(message.name())
    }

    pub fn fault(&self) -> Value {
        reference("Error")
    }

    /// Records that the message and all messages in it are used in this direction.
    fn add(&mut self, message: &MessageDescriptor, direction: Direction) {
        // Maps and timestamps are described inline.
        let has_schema = !message.is_map_entry() && message.full_name() != TIMESTAMP;
        if has_schema {
            let entry = self.messages.entry(message.name().to_owned());
            let (_, directions) = entry.or_insert_with(|| (message.clone(), BTreeSet::new()));
            let is_new = directions.insert(direction);
            if !is_new {
                return;
            }
        }
        for field in message.fields() {
            if let Kind::Message(part) = field.kind() {
                self.add(&part, direction);
            }
        }
    }

    pub fn into_components(self) -> Map<String, Value> {
        let fault = json!({
            "type": "object",
            "properties": {
                "code": {
                    "type": "string",
                    "description": "A stable code; `kctl explain CODE` has the long form.",
                },
                "message": { "type": "string", "description": "What failed, where and why." },
                "hint": { "type": "string", "description": "What to try next; may be empty." },
            },
            "required": ["code", "message", "hint"],
        });
        let messages = self
            .messages
            .into_iter()
            .map(|(name, (message, directions))| (name, message_schema(&message, &directions)));
        messages.chain([("Error".into(), fault)]).collect()
    }
}

/// A request may leave out any field, but has no unknown one. An answer has all fields, and more in
/// later versions.
fn message_schema(message: &MessageDescriptor, directions: &BTreeSet<Direction>) -> Value {
    let properties: Map<_, _> = message
        .fields()
        .map(|field| (field.name().to_owned(), field_schema(&field)))
        .collect();
    let mut schema = json!({ "type": "object", "properties": properties });

    let is_only_in_requests = !directions.contains(&Direction::Response);
    if is_only_in_requests {
        schema["additionalProperties"] = false.into();
    }
    let is_only_in_responses = !directions.contains(&Direction::Request);
    if is_only_in_responses {
        let present = message
            .fields()
            .filter(|field| !is_omitted_when_empty(field));
        schema["required"] = present.map(|field| field.name().to_owned()).collect();
    }
    with_description(schema, comment(&message.parent_file(), message.path()))
}

fn field_schema(field: &FieldDescriptor) -> Value {
    let schema = match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            let values = value_schema(&entry.map_entry_value_field().kind());
            json!({ "type": "object", "additionalProperties": values })
        }
        kind if field.is_list() => json!({ "type": "array", "items": value_schema(&kind) }),
        kind if field.supports_presence() => {
            json!({ "anyOf": [value_schema(&kind), { "type": "null" }] })
        }
        kind => value_schema(&kind),
    };
    with_description(schema, comment(&field.parent_file(), field.path()))
}

fn value_schema(kind: &Kind) -> Value {
    match kind {
        Kind::Bool => json!({ "type": "boolean" }),
        Kind::String => json!({ "type": "string" }),
        Kind::Bytes => json!({ "type": "string", "format": "byte", "contentEncoding": "base64" }),
        Kind::Double | Kind::Float => json!({ "type": "number" }),
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 | Kind::Enum(_) => {
            json!({ "type": "integer", "format": "int32" })
        }
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => {
            json!({ "type": "integer", "format": "int64" })
        }
        // Generators know only the signed formats.
        Kind::Uint32 | Kind::Fixed32 => {
            json!({ "type": "integer", "format": "int64", "minimum": 0, "maximum": u32::MAX })
        }
        Kind::Uint64 | Kind::Fixed64 => {
            json!({ "type": "integer", "format": "int64", "minimum": 0 })
        }
        Kind::Message(message) if message.full_name() == TIMESTAMP => {
            json!({ "type": "string", "format": "date-time" })
        }
        Kind::Message(message) => reference(message.name()),
    }
}

fn reference(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{name}") })
}
