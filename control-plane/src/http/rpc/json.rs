//! Writes a message as the same JSON as its generated type does, which the `GET` routes and
//! `kctl -o json` use.
//!
//! Protobuf's own mapping differs: it leaves out absent fields instead of writing null, and varies
//! the digits of a time.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use kctl_protocol::time::rfc3339;
use prost_reflect::{DynamicMessage, FieldDescriptor, ReflectMessage as _, Value};
use serde::ser::{SerializeMap as _, Serializer};
use serde::{Serialize, ser};

pub const TIMESTAMP: &str = "google.protobuf.Timestamp";

/// Whether the field is left out while it is empty. `kctl-proto-generator` has the same list.
pub fn is_omitted_when_empty(field: &FieldDescriptor) -> bool {
    matches!(
        field.full_name().strip_prefix("kctl.v1."),
        Some(
            "AuditRecord.change"
                | "NodeView.kong_rocks"
                | "NodeView.kong_modules"
                | "NodeView.plugins_setting"
                | "NodeView.plugins_origin"
                | "NodeView.architecture"
                | "FoundPluginView.server"
                | "Condition.facts"
                | "NodePluginView.facts"
                | "StepView.checked"
        )
    )
}

pub(super) struct MessageJson<'a>(pub &'a DynamicMessage);

impl Serialize for MessageJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let message = self.0;
        let descriptor = self.0.descriptor();
        if descriptor.full_name() == TIMESTAMP {
            return rfc3339::serialize(&message.transcode_to().ok(), serializer);
        }

        let mut object = serializer.serialize_map(None)?;
        for field in descriptor.fields() {
            let is_absent = !message.has_field(&field);
            if is_absent && is_omitted_when_empty(&field) {
                continue;
            }
            if is_absent && field.supports_presence() {
                // The unit value becomes `null`.
                object.serialize_entry(field.name(), &())?;
            } else {
                object.serialize_entry(field.name(), &ValueJson(&message.get_field(&field)))?;
            }
        }
        object.end()
    }
}

struct ValueJson<'a>(&'a Value);

impl Serialize for ValueJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Value::Bool(value) => value.serialize(serializer),
            Value::I32(number) | Value::EnumNumber(number) => number.serialize(serializer),
            Value::I64(number) => number.serialize(serializer),
            Value::U32(number) => number.serialize(serializer),
            Value::U64(number) => number.serialize(serializer),
            Value::F32(number) => number.serialize(serializer),
            Value::F64(number) => number.serialize(serializer),
            Value::String(text) => text.serialize(serializer),
            Value::Bytes(bytes) => BASE64.encode(bytes).serialize(serializer),
            Value::Message(message) => MessageJson(message).serialize(serializer),
            Value::List(items) => serializer.collect_seq(items.iter().map(ValueJson)),
            Value::Map(entries) => {
                let entries = entries
                    .iter()
                    .map(|(key, value)| Some((key.as_str()?, ValueJson(value))));
                let sorted: Option<BTreeMap<_, _>> = entries.collect();
                sorted
                    .ok_or_else(|| ser::Error::custom("the key of a map is no string"))?
                    .serialize(serializer)
            }
        }
    }
}
