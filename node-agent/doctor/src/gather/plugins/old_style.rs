//! Recognizes, by their text, the Lua files of a plugin that was written for Kong before 3.0.

use std::fs;
use std::path::Path;

use kctl_host::guarded;

/// The largest Lua file that is searched for signs of an old Kong version.
const MAX_LUA_BYTES: usize = 1 << 20;

/// A sign that a Lua file was written for Kong before 3.0.
pub(super) fn find_old_style_sign(file: &Path, directory: &Path) -> Option<String> {
    let is_lua = file.extension().is_some_and(|e| e == "lua");
    if !is_lua || fs::metadata(file).is_ok_and(|metadata| metadata.len() > MAX_LUA_BYTES as u64) {
        return None;
    }
    let text = guarded::read_to_string(file).ok()?;
    let shown = file.trim_prefix(directory).display();

    let code = text.lines().map(without_comment);
    if code.clone().any(requires_base_plugin) {
        return Some(format!(
            "{shown} requires kong.plugins.base_plugin, which Kong 3 no longer has"
        ));
    }

    let is_schema =
        file.file_name().is_some_and(|n| n == "schema.lua") && file.parent() == Some(directory);
    let compact_code: String = code
        .flat_map(|line| line.chars().filter(|c| !c.is_whitespace()))
        .collect();
    (is_schema && is_old_schema(&compact_code))
        .then(|| format!("{shown} defines its fields as a map instead of a list of records"))
}

fn without_comment(line: &str) -> &str {
    line.split("--").next().unwrap_or_default()
}

fn requires_base_plugin(line: &str) -> bool {
    // Drop spaces, parentheses and quotes, so that every spelling of the `require` matches.
    line.replace([' ', '\t', '(', ')', '"', '\''], "")
        .contains("requirekong.plugins.base_plugin")
}

/// Whether a schema has the old form. `compact_code` is its text without comments and whitespace.
fn is_old_schema(compact_code: &str) -> bool {
    let has_old_keys =
        compact_code.contains("no_consumer=") || compact_code.contains("self_check=");
    // Only schemas of the new form use Kong's module `typedefs`.
    (has_old_keys || has_field_map(compact_code)) && !compact_code.contains("typedefs")
}

/// Whether the first `fields` of a schema is a map.
///
/// ```text
/// old, a map:  fields={key={type="string"}}
/// new, a list: fields={{key={type="string"}}}
/// ```
fn has_field_map(compact_code: &str) -> bool {
    let Some((before, fields)) = compact_code.split_once("fields={") else {
        return false;
    };
    // After `fields=SOME_VARIABLE`, for example, the match is not the schema's first `fields`.
    let is_first_mention = !before.contains("fields");
    let is_list = fields.starts_with('{');
    is_first_mention && !is_list && fields.contains("={type=")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plugins_for_kong_before_3_0_are_recognized() {
        let dir = tempfile::tempdir().unwrap();
        let is_old_style = |file: &str, text: &str| {
            let path = dir.path().join(file);
            fs::write(&path, text).unwrap();
            find_old_style_sign(&path, dir.path()).is_some()
        };
        assert!(is_old_style(
            "handler.lua",
            "local Base = require(\"kong.plugins.base_plugin\")\n"
        ));
        assert!(is_old_style(
            "handler.lua",
            "local Base = require 'kong.plugins.base_plugin'\n"
        ));
        assert!(!is_old_style(
            "handler.lua",
            "-- require 'kong.plugins.base_plugin'\nreturn {}\n"
        ));
        assert!(is_old_style(
            "schema.lua",
            "return {\n  no_consumer = true,\n  fields = { key = { type = \"string\" } } }\n"
        ));
        assert!(is_old_style(
            "schema.lua",
            "return { fields = { key = { type = \"string\" } } }\n"
        ));
        assert!(!is_old_style(
            "schema.lua",
            "return { name = \"x\", fields = { { config = { type = \"record\", fields = {} } \
             } } }\n"
        ));
    }
}
