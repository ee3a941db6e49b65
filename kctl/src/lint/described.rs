//! Turns the `-dump` of a plugin in Go into a handler and a schema in Lua. Kong applies the same rules to both.

use kctl_package::go::Dump;
use kctl_package::{LoadedPackage, Package};
use kctl_shared::spec::DUMP;
use serde_json::Value;

/// `None` for a plugin in Lua.
pub(super) fn as_lua(loaded: &LoadedPackage) -> Option<LoadedPackage> {
    let dump = Dump::of(&loaded.package)?;
    let plugin = &loaded.package.plugin;
    let described = dump.plugin();
    let phases = described["Phases"].as_array().into_iter().flatten();
    let phases: String = phases
        .map(|phase| format!("[{}] = function() end, ", literal(phase)))
        .collect();

    let priority = literal(&described["Priority"]);
    let version = literal(&described["Version"]);
    let handler = format!("return {{ PRIORITY = {priority}, VERSION = {version}, {phases}}}");
    let files = [
        ("handler.lua", handler),
        (
            "schema.lua",
            format!("return {}", literal(&described["Schema"])),
        ),
    ];

    let origins = files
        .iter()
        .map(|(file, _)| (format!("kong/plugins/{plugin}/{file}"), DUMP.to_owned()))
        .collect();
    let files = files.map(|(file, text)| (file.to_owned(), text.into_bytes()));
    let package = Package {
        version: loaded.package.version.clone(),
        ..Package::new(plugin.clone(), files.into()).ok()?
    };
    Some(LoadedPackage {
        origins,
        ..package.into()
    })
}

fn literal(value: &Value) -> String {
    let text = |text: &str| {
        let escaped = |byte: u8| match byte {
            b' '..=b'~' if !b"\"\\".contains(&byte) => char::from(byte).to_string(),
            _ => format!("\\{byte:03}"),
        };
        format!("\"{}\"", text.bytes().map(escaped).collect::<String>())
    };
    let table = |items: Vec<String>| format!("{{ {} }}", items.join(", "));

    match value {
        Value::Null => "nil".into(),
        Value::Bool(_) | Value::Number(_) => value.to_string(),
        Value::String(string) => text(string),
        Value::Array(items) => table(items.iter().map(literal).collect()),
        Value::Object(fields) => table(
            fields
                .iter()
                .map(|(key, value)| format!("[{}] = {}", text(key), literal(value)))
                .collect(),
        ),
    }
}
