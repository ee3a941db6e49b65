//! A JSON object in a compact form, for the values that exist once per configuration.
//!
//! A tree of [`Value`]s takes about ten times the memory. A comparison keeps thousands of objects
//! and looks into one at a time.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// Serializes and compares like the object. Clones share their bytes.
///
/// The bytes are MessagePack, which keeps every bit of a number. Parsing JSON text again may round,
/// and cause a false difference.
#[derive(Clone, Serialize, Deserialize)]
#[serde(from = "Map<String, Value>", into = "Map<String, Value>")]
pub struct PackedJson(Arc<[u8]>);

impl PackedJson {
    pub fn unpack(&self) -> Map<String, Value> {
        rmp_serde::from_slice(&self.0).expect("these bytes were written from an object")
    }

    pub fn to_value(&self) -> Value {
        Value::Object(self.unpack())
    }
}

impl From<Map<String, Value>> for PackedJson {
    fn from(object: Map<String, Value>) -> Self {
        Self(
            rmp_serde::to_vec(&object)
                .expect("MessagePack can express all JSON")
                .into(),
        )
    }
}

impl From<PackedJson> for Map<String, Value> {
    fn from(packed: PackedJson) -> Self {
        packed.unpack()
    }
}

impl Default for PackedJson {
    fn default() -> Self {
        Map::new().into()
    }
}

/// The order of keys does not count.
impl PartialEq for PackedJson {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0 || self.unpack() == other.unpack()
    }
}

impl fmt::Debug for PackedJson {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.unpack().fmt(f)
    }
}
