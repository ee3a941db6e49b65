//! Edits one named value of a test request: a header, an argument, a cookie or a field of JSON.
//!
//! An edit's text may be a word or token that the rehearsal invents. `spell` returns the text to
//! send, with the number `serial` in such a word, so that no cache has it yet.

use kctl_kong_config::depth::check_depth;
use kctl_router::matching::draft::is_same_header;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde_json::{Value, json};

use super::edit::RequestEdit;

/// The characters to percent-encode: all but letters, digits and the five below.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~')
    .remove(b'/');

pub fn escape(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

pub fn find_header<'a>(headers: &'a [(String, String)], name: &str) -> Option<&'a str> {
    let (_, value) = headers
        .iter()
        .find(|(other, _)| is_same_header(other, name))?;
    Some(value)
}

pub fn set_header(
    headers: &mut Vec<(String, String)>,
    name: &str,
    values: impl IntoIterator<Item = String>,
) {
    headers.retain(|(other, _)| !is_same_header(other, name));
    // HTTP drops the spaces around a value.
    headers.extend(
        values
            .into_iter()
            .map(|value| (name.to_owned(), value.trim().to_owned())),
    );
}

/// The values that `edit` gives a header, argument or cookie: one, or the same one twice. Any other
/// edit, such as `Absent`, leaves it without a value.
pub fn list_values(edit: &RequestEdit, serial: Option<usize>) -> Vec<String> {
    match edit {
        RequestEdit::Set(text) => vec![text.spell(serial)],
        RequestEdit::Repeated(text) => vec![text.spell(serial); 2],
        RequestEdit::Json(json) => vec![(*json).to_owned()],
        _ => Vec::new(),
    }
}

/// Edits a query or a form.
pub fn edit_arguments(
    query: &str,
    name: &str,
    edit: &RequestEdit,
    serial: Option<usize>,
) -> String {
    let mut pairs = list_other_pairs(query, '&', name);
    for value in list_values(edit, serial) {
        pairs.push(format!("{}={}", escape(name), escape(&value)));
    }
    if *edit == RequestEdit::Valueless {
        pairs.push(escape(name));
    }
    pairs.join("&")
}

pub fn edit_cookies(
    cookies: &str,
    name: &str,
    edit: &RequestEdit,
    serial: Option<usize>,
) -> String {
    let mut pairs = list_other_pairs(cookies, ';', name);
    for value in list_values(edit, serial) {
        pairs.push(format!("{name}={value}"));
    }
    pairs.join("; ")
}

/// The `NAME=VALUE` pairs of `list`, except those called `name`.
fn list_other_pairs(list: &str, separator: char, name: &str) -> Vec<String> {
    let pairs = list.split(separator).map(str::trim);
    pairs
        .filter(|pair| !pair.is_empty() && read_name(pair) != name)
        .map(str::to_owned)
        .collect()
}

/// The name in `NAME=VALUE`.
pub fn read_name(pair: &str) -> String {
    let name = pair.split('=').next().unwrap_or_default();
    percent_decode_str(name).decode_utf8_lossy().into_owned()
}

/// Edits the field at `path`, such as `user.name`. Returns `None` if `body` is no JSON object.
pub fn edit_json(
    body: &str,
    path: &str,
    edit: &RequestEdit,
    serial: Option<usize>,
) -> Option<String> {
    let mut document = Value::Object(serde_json::from_str(body).ok()?);
    let value: Option<Value> = match edit {
        RequestEdit::Set(text) if text.is_number() => text.spell(serial).parse().ok(),
        RequestEdit::Set(text) => Some(text.spell(serial).into()),
        RequestEdit::Repeated(_) => Some(list_values(edit, serial).into()),
        RequestEdit::Json(json) => json.parse().ok(),
        _ => None,
    };
    set_field(&mut document, path, value);
    Some(document.to_string())
}

/// Sets or removes the field at a path with dots, and creates the objects on the way.
pub fn set_field(document: &mut Value, path: &str, value: Option<Value>) {
    // The path is a name that the plugin has read, and may have any number of dots.
    if check_depth(path, "").is_err() {
        return;
    }
    let (name, rest) = path.split_once('.').unwrap_or((path, ""));
    if !rest.is_empty() {
        set_field(get_or_create_child(document, name), rest, value);
    } else if let Some(value) = value {
        *get_or_create_child(document, name) = value;
    } else if let Some(fields) = document.as_object_mut() {
        fields.shift_remove(name);
    }
}

/// Returns the child `name` of `document`, and creates it if it is missing. A `document` that
/// cannot have this child is replaced with a list or an object.
fn get_or_create_child<'a>(document: &'a mut Value, name: &str) -> &'a mut Value {
    // In a path, `1` means the first item of a list, as in Lua.
    if name == "1" {
        if document.get(0).is_none() {
            *document = json!([null]);
        }
        return &mut document[0];
    }
    if !document.is_object() {
        *document = json!({});
    }
    &mut document[name]
}
