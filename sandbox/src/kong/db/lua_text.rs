//! Prints values as Kong prints Lua tables in its messages: `{consumer=null,name="golden"}`.

use serde_json::{Map, Value};

const KEYWORDS: [&str; 21] = [
    "and", "break", "do", "else", "elseif", "end", "false", "for", "function", "if", "in", "local",
    "nil", "not", "or", "repeat", "return", "then", "true", "until", "while",
];

/// An entry of a Lua table.
struct Entry<'a> {
    /// The key in Lua's syntax; `None` for an item of a list that needs none.
    key: Option<String>,
    value: &'a Value,
}

#[derive(Clone, Copy)]
enum Layout {
    OneLine,
    Indented,
}

/// A value on one line.
pub fn one_line(value: &Value) -> String {
    let mut lines = Vec::new();
    write(value, "", Layout::OneLine, &mut lines);
    lines.concat().trim_end_matches(',').to_owned()
}

/// A value with one entry a line.
pub fn multi_line(value: &Value) -> String {
    let mut lines = Vec::new();
    write(value, "", Layout::Indented, &mut lines);
    lines.join("\n").trim_end_matches(',').to_owned()
}

/// The fields of an object in the order of their keys, each with its key in Lua's syntax.
fn object_entries(fields: &Map<String, Value>) -> Vec<Entry<'_>> {
    let mut fields: Vec<_> = fields.iter().collect();
    fields.sort_by_key(|(key, _)| *key);
    fields
        .into_iter()
        .map(|(key, value)| Entry {
            key: Some(key_text(key)),
            value,
        })
        .collect()
}

/// The items of a list, without its nulls. In a list of errors, a null marks a valid item. Items
/// after such a gap need their position as a key: `[null, "bad"]` is `{[2]="bad"}` in Lua.
fn list_entries(items: &[Value]) -> Vec<Entry<'_>> {
    let mut entries = Vec::new();
    let mut has_gap = false;
    for (index, item) in items.iter().enumerate() {
        if item.is_null() {
            has_gap = true;
        } else {
            let key = has_gap.then(|| format!("[{}]", index + 1));
            entries.push(Entry { key, value: item });
        }
    }
    entries
}

/// Appends the lines of a value, with a trailing comma. `indent` is that of its closing brace.
fn write(value: &Value, indent: &str, layout: Layout, lines: &mut Vec<String>) {
    let entries = match value {
        Value::Object(fields) => object_entries(fields),
        Value::Array(items) => list_entries(items),
        Value::String(text) => return lines.push(format!("{},", quote(text))),
        other => return lines.push(format!("{other},")),
    };

    lines.push("{".to_owned());
    let (inner_indent, equals) = match layout {
        Layout::OneLine => (String::new(), "="),
        Layout::Indented => (format!("{indent}  "), " = "),
    };
    for entry in entries {
        // Write the item first, and then put its key in front of its first line.
        let first_line = lines.len();
        write(entry.value, &inner_indent, layout, lines);
        let label = match entry.key {
            Some(key) => format!("{key}{equals}"),
            None => String::new(),
        };
        lines[first_line].insert_str(0, &format!("{inner_indent}{label}"));
    }

    // The last entry has no comma.
    if let Some(last) = lines.last_mut()
        && last.ends_with(',')
    {
        last.pop();
    }
    lines.push(format!("{indent}}},"));
}

/// A key as Lua needs it: bare if it is an identifier, otherwise quoted in brackets.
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

    use super::{multi_line, one_line};

    #[test]
    fn tables_are_printed_like_penlight_does() {
        let value = json!({
            "name": "a\"b",
            "service": null,
            "x-y": [1, {"end": true}],
            "late": [null, "bad"],
        });
        assert_eq!(
            one_line(&value),
            r#"{late={[2]="bad"},name="a\"b",service=null,["x-y"]={1,{["end"]=true}}}"#
        );
        assert_eq!(
            multi_line(&json!({"redis": {"host": "missing"}, "a": []})),
            "{\n  a = {\n  },\n  redis = {\n    host = \"missing\"\n  }\n}"
        );
    }
}
