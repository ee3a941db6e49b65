//! Takes the descriptions of the OpenAPI document from the comments of the protobuf files.

use kctl_protocol::text::normalize_spaces;
use prost_reflect::FileDescriptor;
use serde_json::Value;

/// The comment before the element at `path`, on one line; empty if it has none.
pub(super) fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let mut locations = file
        .file_descriptor_proto()
        .source_code_info
        .iter()
        .flat_map(|info| &info.location);
    let description = locations
        .find(|location| location.path == path)
        .map(|location| location.leading_comments());
    normalize_spaces(description.unwrap_or_default())
}

/// Adds a description to an object, unless it is empty.
pub(super) fn with_description(mut object: Value, description: String) -> Value {
    if !description.is_empty() {
        object["description"] = description.into();
    }
    object
}
