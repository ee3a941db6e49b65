//! Serializes protobuf messages for `-o json`. Some of their string fields hold JSON text, which
//! scripts get as nested JSON instead.

use serde::Serialize;
use serde_json::Value;

/// A string field with one of these names always holds JSON text.
const JSON_TEXT_FIELDS: [&str; 4] = ["config", "ordering", "old", "new"];

pub fn inline_json(message: &impl Serialize) -> Value {
    let mut value = serde_json::to_value(message).unwrap_or_default();
    parse_json_fields(&mut value);
    value
}

fn parse_json_fields(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(parse_json_fields),
        Value::Object(fields) => {
            for (name, field) in fields {
                match field.as_str() {
                    // Do not descend: the user's own fields may have these names too.
                    Some(text) if JSON_TEXT_FIELDS.contains(&name.as_str()) => {
                        *field = serde_json::from_str(text).unwrap_or_default()
                    }
                    _ => parse_json_fields(field),
                }
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn json_text_becomes_json() {
        let view =
            json!({"config": {"plugin": "cors", "config": "{\"old\": \"1\"}", "ordering": ""}});
        let expected =
            json!({"config": {"plugin": "cors", "config": {"old": "1"}, "ordering": null}});
        assert_eq!(inline_json(&view), expected);
    }
}
