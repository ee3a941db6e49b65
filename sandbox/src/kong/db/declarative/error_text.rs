//! Renders the errors of a declarative configuration as Kong's indented text.
//!
//! The errors are nested like the file, with `null` for each valid item of a list. For example,
//! `{"services": [null, {"host": "required field missing"}]}` becomes:
//!
//! ```text
//! in 'services':
//!   - in entry 2 of 'services':
//!     in 'host': required field missing
//! ```

use serde_json::Value;

/// The root and the items of a list belong to no field.
const NO_FIELD: &str = "";

pub fn render(errors: &Value) -> String {
    render_children(errors, NO_FIELD, 0)
}

/// Renders the content of an object or a list. `field` is the name that it has in its parent.
fn render_children(errors: &Value, field: &str, depth: usize) -> String {
    let mut lines = Vec::new();
    match errors {
        Value::Object(fields) => {
            for (name, error) in fields {
                lines.push(render_child(&format!("in '{name}'"), error, name, depth));
            }
        }
        Value::Array(items) => {
            for (index, error) in items.iter().enumerate() {
                if !error.is_null() {
                    let heading = format!("- in entry {} of '{field}'", index + 1);
                    lines.push(render_child(&heading, error, NO_FIELD, depth));
                }
            }
        }
        _ => {}
    }
    lines.join("\n")
}

/// Puts a message on the line of its heading, and nested errors on the lines below.
fn render_child(heading: &str, error: &Value, field: &str, depth: usize) -> String {
    let indent = "  ".repeat(depth);
    if error.is_object() || error.is_array() {
        let children = render_children(error, field, depth + 1);
        format!("{indent}{heading}:\n{children}")
    } else {
        let message = error.as_str().unwrap_or_default();
        format!("{indent}{heading}: {message}")
    }
}
