//! Finds the plugin that a message of Kong is about.
#![deny(clippy::disallowed_methods)]

use crate::phrases;

const MAX_NAME_BYTES: usize = 64;

/// Where a plugin's name stands in a message.
enum Pattern {
    /// The word before this text.
    Before(&'static str),
    /// After this text, up to one of these characters.
    After(&'static str, &'static [char]),
}

/// The first match wins.
const PATTERNS: [Pattern; 11] = [
    Pattern::Before(phrases::PLUGIN_IN_USE_NOT_ENABLED),
    Pattern::After(phrases::PLUGIN_MODULE_DOES_NOT_LOAD, &['.', '\'']),
    Pattern::After("on plugin '", &['\'']),
    Pattern::After("for plugin: ", &[' ', ';', ',', '\n']),
    Pattern::After("handler for plugin \"", &['"']),
    Pattern::After("Plugin \"", &['"']),
    Pattern::After("plugin \"", &['"']),
    Pattern::After("plugin '", &['\'']),
    Pattern::Before(phrases::NO_HANDLER),
    Pattern::After("/kong/plugins/", &['/']),
    Pattern::After("kong.plugins.", &['.', '\'', ' ']),
];

impl Pattern {
    fn find_name<'a>(&self, message: &'a str) -> Option<&'a str> {
        match *self {
            Self::Before(marker) => {
                let (head, _) = message.split_once(&format!(" {marker}"))?;
                head.rsplit([' ', ':', '\n']).next()
            }
            Self::After(marker, terminators) => {
                let (_, rest) = message.split_once(marker)?;
                let name = rest.split(terminators).next()?.trim();
                let is_plausible =
                    name.len() <= MAX_NAME_BYTES && !name.contains(char::is_whitespace);
                is_plausible.then_some(name)
            }
        }
    }
}

/// The plugin that a message of Kong is about.
pub fn find_plugin_name(message: &str) -> Option<String> {
    PATTERNS
        .iter()
        .filter_map(|pattern| pattern.find_name(message))
        .find(|name| !name.is_empty())
        .map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plugin_is_found_in_messages_of_kong() {
        for (message, name) in [
            (
                "error loading plugin schemas: on plugin 'a-b': a-b plugin is enabled but not \
                 installed; no plugin found",
                Some("a-b"),
            ),
            (
                "error building initial plugins: golden plugin is in use but not enabled",
                Some("golden"),
            ),
            (
                "error loading module 'kong.plugins.x.handler': /d/kong/plugins/x/handler.lua:1: \
                 module 'kong.plugins.base_plugin' not found",
                Some("x"),
            ),
            (
                "on plugin 'y': no configuration schema found for plugin: y",
                Some("y"),
            ),
            (
                "Plugin \"z\" cannot be loaded because its VERSION field",
                Some("z"),
            ),
            (
                "failed to execute the \"init_worker\" handler for plugin \"b\": boom",
                Some("b"),
            ),
            (
                "in 'name': plugin 'q' not enabled; add it to the 'plugins' configuration property",
                Some("q"),
            ),
            ("attempt to index upvalue 'kong'", None),
        ] {
            assert_eq!(find_plugin_name(message).as_deref(), name, "{message}");
        }
    }
}
