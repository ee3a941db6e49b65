//! Adds fields to the JSON or YAML document that a command prints. So the code that updates Konnect
//! can report its steps as `konnect`, without each command having to pass them on.

use std::sync::{Mutex, PoisonError};

use serde::Serialize;
use serde_json::Value;

/// Global like the output streams: a process runs one command.
static FIELDS: Mutex<Vec<(&str, Value)>> = Mutex::new(Vec::new());

/// The next document gets this field.
pub fn attach(name: &'static str, value: Value) {
    FIELDS
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .push((name, value));
}

/// Moves the attached fields into a copy of `document`. `None` if there is nothing to add.
pub(super) fn merge(document: &impl Serialize) -> Option<Value> {
    let mut fields = FIELDS.lock().unwrap_or_else(PoisonError::into_inner);
    if fields.is_empty() {
        return None;
    }
    let mut document = serde_json::to_value(document).ok()?;
    let object = document.as_object_mut()?;
    object.extend(
        fields
            .drain(..)
            .map(|(name, value)| (name.to_owned(), value)),
    );
    Some(document)
}
