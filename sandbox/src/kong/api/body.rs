//! Decodes the body of an Admin API request, JSON or a form, into one JSON value.

use serde_json::{Map, Value, json};

use crate::kong::db::ApiError;
use crate::kong::exchange::Incoming;

/// A decoded body.
#[derive(Debug)]
pub struct DecodedBody {
    /// The fields.
    pub value: Value,
    /// True for a form. All its values are text, which the entity's schema converts to their types.
    pub is_form: bool,
}

/// Decodes a body by its content type.
pub fn decode(request: &Incoming) -> Result<DecodedBody, ApiError> {
    let content_type = request.content_type();
    if request.body.is_empty() {
        return Ok(DecodedBody {
            value: json!({}),
            is_form: false,
        });
    }
    if content_type.starts_with("application/json") || content_type.is_empty() {
        let value: Value = serde_json::from_slice(&request.body)
            .map_err(|_| ApiError::plain(400, "Cannot parse JSON body"))?;
        // Lua has one kind of table, so an array is an object without named fields.
        let value = if value.is_object() { value } else { json!({}) };
        return Ok(DecodedBody {
            value,
            is_form: false,
        });
    }
    if content_type.starts_with("application/x-www-form-urlencoded") {
        return Ok(DecodedBody {
            value: parse_form(&String::from_utf8_lossy(&request.body)),
            is_form: true,
        });
    }
    Err(ApiError::plain(415, "Unsupported Media Type"))
}

/// Parses a form or query such as `a.b=1&c[]=2&c[]=3` into nested fields.
pub fn parse_form(text: &str) -> Value {
    let mut root = Value::Object(Map::new());
    for pair in text.split('&').filter(|pair| !pair.is_empty()) {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        insert(&mut root, &unescape(key), unescape(value));
    }
    root
}

/// Stores `value` under a dotted `key`. A key that has brackets, or is repeated, becomes a list.
fn insert(root: &mut Value, key: &str, value: String) {
    let mut parent = root;
    let mut parts = key.split('.').peekable();
    while let Some(part) = parts.next() {
        let (name, is_list) = match part.split_once('[') {
            Some((name, _)) => (name, true),
            None => (part, false),
        };
        // An earlier key has put a value here, as in `a=1&a.b=2`.
        let Some(fields) = parent.as_object_mut() else {
            return;
        };

        if parts.peek().is_none() {
            let empty = if is_list { json!([]) } else { Value::Null };
            return add_value(fields.entry(name).or_insert(empty), value);
        }
        parent = fields.entry(name).or_insert_with(|| json!({}));
    }
}

/// Sets an empty field, or appends to one that has a value.
fn add_value(field: &mut Value, value: String) {
    match field {
        Value::Array(items) => items.push(Value::String(value)),
        Value::Null => *field = Value::String(value),
        _ => {
            let first = field.take();
            *field = json!([first, value]);
        }
    }
}

/// Decodes URL escapes such as `%41` and `+`.
pub fn unescape(text: &str) -> String {
    let bytes = text.as_bytes();
    let mut out = Vec::with_capacity(bytes.len());
    let mut at = 0;
    while at < bytes.len() {
        let escaped_byte = bytes
            .get(at + 1..at + 3)
            .and_then(|digits| std::str::from_utf8(digits).ok())
            .and_then(|digits| u8::from_str_radix(digits, 16).ok());
        match (bytes[at], escaped_byte) {
            (b'%', Some(byte)) => {
                out.push(byte);
                at += 3;
            }
            (b'+', _) => {
                out.push(b' ');
                at += 1;
            }
            (other, _) => {
                out.push(other);
                at += 1;
            }
        }
    }
    String::from_utf8_lossy_owned(out)
}
