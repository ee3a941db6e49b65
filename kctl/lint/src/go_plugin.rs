//! Lets the linter check a Go plugin. Its server describes it in JSON (`-dump`), which this module
//! turns into a handler and a schema in Lua. Kong applies the same rules to both kinds of plugin.

use kctl_package::go::Dump;
use kctl_package::{LoadedPackage, Package};
use kctl_protocol::spec::DUMP_FILE;
use serde_json::Value;

/// A Lua plugin with the same priority, phases and schema. `None` if the package has no dump, as
/// with a plugin in Lua.
pub(super) fn as_lua(loaded: &LoadedPackage) -> Option<LoadedPackage> {
    let dump = Dump::of(&loaded.package)?;
    let plugin = &loaded.package.plugin;
    let description = dump.plugin();
    let phases = description["Phases"].as_array().into_iter().flatten();
    let phases: String = phases
        .map(|phase| format!("[{}] = function() end, ", lua_literal(phase)))
        .collect();

    let priority = lua_literal(&description["Priority"]);
    let version = lua_literal(&description["Version"]);
    let handler = format!("return {{ PRIORITY = {priority}, VERSION = {version}, {phases}}}");
    let schema = format!("return {}", lua_literal(&description["Schema"]));
    let files = [("handler.lua", handler), ("schema.lua", schema)];

    // `origins` has the name that findings show for each file. That is the dump, because the user
    // has no such Lua files.
    let origins = files
        .iter()
        .map(|(file, _)| format!("kong/plugins/{plugin}/{file}"))
        .map(|path| (path, DUMP_FILE.to_owned()))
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

/// Quotes the text. Every byte that is special or not printable becomes a decimal escape: `\034`.
fn lua_string(text: &str) -> String {
    let escape = |byte: u8| match byte {
        b' '..=b'~' if !b"\"\\".contains(&byte) => char::from(byte).to_string(),
        _ => format!("\\{byte:03}"),
    };
    format!("\"{}\"", text.bytes().map(escape).collect::<String>())
}

fn lua_literal(value: &Value) -> String {
    let table = |items: Vec<String>| format!("{{ {} }}", items.join(", "));

    match value {
        Value::Null => "nil".into(),
        Value::Bool(_) | Value::Number(_) => value.to_string(),
        Value::String(string) => lua_string(string),
        Value::Array(items) => table(items.iter().map(lua_literal).collect()),
        Value::Object(fields) => table(
            fields
                .iter()
                .map(|(key, value)| format!("[{}] = {}", lua_string(key), lua_literal(value)))
                .collect(),
        ),
    }
}
