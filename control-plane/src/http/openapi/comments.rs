//! Takes descriptions from the comments of the protobuf files.

use prost_reflect::FileDescriptor;
use serde_json::Value;

/// The comment before the element at `path`, on one line; empty if it has none.
pub(super) fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let mut locations = file
        .file_descriptor_proto()
        .source_code_info
        .iter()
        .flat_map(|info| &info.location);
    let text = locations
        .find(|location| location.path == path)
        .map(|location| location.leading_comments());
    text.unwrap_or_default()
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ")
}

/// Adds a description to an object, unless it is empty.
pub(super) fn described(mut object: Value, text: String) -> Value {
    if !text.is_empty() {
        object["description"] = text.into();
    }
    object
}
