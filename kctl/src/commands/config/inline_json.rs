//! Messages in which some fields hold JSON as text. Scripts get the JSON itself.

use serde::Serialize;
use serde_json::Value;

/// Fields that are JSON text wherever they are text at all.
const FOLDED: [&str; 4] = ["config", "ordering", "old", "new"];

pub fn inline_json(message: &impl Serialize) -> Value {
    let mut value = serde_json::to_value(message).unwrap_or_default();
    unfold(&mut value);
    value
}

fn unfold(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(unfold),
        Value::Object(fields) => {
            for (name, field) in fields {
                match field.as_str().filter(|_| FOLDED.contains(&name.as_str())) {
                    // What is inside belongs to the user, and stays as it is.
                    Some(text) => *field = serde_json::from_str(text).unwrap_or_default(),
                    None => unfold(field),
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
