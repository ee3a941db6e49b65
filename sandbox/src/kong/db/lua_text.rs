//! Prints values as Kong prints Lua tables in its messages: `{consumer=null,name="golden"}`.

use serde_json::Value;

const KEYWORDS: [&str; 21] = [
    "and", "break", "do", "else", "elseif", "end", "false", "for", "function", "if", "in", "local",
    "nil", "not", "or", "repeat", "return", "then", "true", "until", "while",
];

/// A value on one line.
pub fn short(value: &Value) -> String {
    let mut lines = Vec::new();
    write(value, "", "", &mut lines);
    lines.concat().trim_end_matches(',').to_owned()
}

/// A value with one entry a line.
pub fn long(value: &Value) -> String {
    let mut lines = Vec::new();
    write(value, "", "  ", &mut lines);
    lines.join("\n").trim_end_matches(',').to_owned()
}

/// Appends the lines of a value; `step` is the indentation of its entries.
fn write(value: &Value, indent: &str, step: &str, lines: &mut Vec<String>) {
    let entries: Vec<(String, &Value)> = match value {
        Value::Object(fields) => {
            let mut fields: Vec<_> = fields.iter().collect();
            fields.sort_by_key(|(key, _)| *key);
            fields
                .into_iter()
                .map(|(key, item)| (key_text(key), item))
                .collect()
        }
        Value::Array(items) => {
            // In a list of errors by position, good positions are absent.
            let dense = items.iter().take_while(|item| !item.is_null()).count();
            let numbered = |index: usize| {
                if index < dense {
                    String::new()
                } else {
                    format!("[{}]", index + 1)
                }
            };
            let items = items.iter().enumerate().filter(|(_, item)| !item.is_null());
            items.map(|(index, item)| (numbered(index), item)).collect()
        }
        Value::String(text) => return lines.push(format!("{},", quote(text))),
        other => return lines.push(format!("{other},")),
    };
    lines.push("{".to_owned());
    let inner = format!("{indent}{step}");
    let equals = if step.is_empty() { "=" } else { " = " };
    for (key, item) in entries {
        let from = lines.len();
        write(item, &inner, step, lines);
        let label = if key.is_empty() {
            String::new()
        } else {
            format!("{key}{equals}")
        };
        lines[from].insert_str(0, &format!("{inner}{label}"));
    }
    if let Some(last) = lines.last_mut()
        && last.ends_with(',')
    {
        last.pop();
    }
    lines.push(format!("{indent}}},"));
}

fn key_text(key: &str) -> String {
    let is_name = key.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && key.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
        && !KEYWORDS.contains(&key);
    if is_name {
        key.to_owned()
    } else {
        format!("[{}]", quote(key))
    }
}

/// Lua's `%q`, or long brackets for a text of several lines.
fn quote(text: &str) -> String {
    if text.contains('\n') {
        return format!("[[{text}]]");
    }
    format!(
        "\"{}\"",
        text.replace('\\', "\\\\")
            .replace('"', "\\\"")
            .replace('\r', "\\r")
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{long, short};

    #[test]
    fn tables_are_printed_like_penlight_does() {
        let value = json!({"name": "a\"b", "service": null, "x-y": [1, {"end": true}], "late": [null, "bad"]});
        assert_eq!(
            short(&value),
            r#"{late={[2]="bad"},name="a\"b",service=null,["x-y"]={1,{["end"]=true}}}"#
        );
        assert_eq!(
            long(&json!({"redis": {"host": "missing"}, "a": []})),
            "{\n  a = {\n  },\n  redis = {\n    host = \"missing\"\n  }\n}"
        );
    }
}
