//! Finds the plugin that a message of Kong is about.
#![deny(clippy::disallowed_methods)]

/// The plugin that a message of Kong is about.
pub fn subject(words: &str) -> Option<String> {
    let between = |start: &str, end: &[char]| {
        let rest = words.split_once(start)?.1;
        let name = rest.split(end).next().unwrap_or(rest).trim();
        (!name.is_empty() && name.len() <= 64 && !name.contains(char::is_whitespace))
            .then(|| name.to_owned())
    };
    let before = |mark: &str| {
        let head = words.split_once(mark)?.0;
        let name = head.rsplit([' ', ':', '\n']).next()?;
        (!name.is_empty()).then(|| name.to_owned())
    };
    before(" plugin is in use but not enabled")
        .or_else(|| between("error loading module 'kong.plugins.", &['.', '\'']))
        .or_else(|| between("on plugin '", &['\'']))
        .or_else(|| between("for plugin: ", &[' ', ';', ',', '\n']))
        .or_else(|| between("handler for plugin \"", &['"']))
        .or_else(|| between("Plugin \"", &['"']))
        .or_else(|| between("plugin \"", &['"']))
        .or_else(|| between("plugin '", &['\'']))
        .or_else(|| before(" plugin is enabled but not installed"))
        .or_else(|| between("/kong/plugins/", &['/']))
        .or_else(|| between("kong.plugins.", &['.', '\'', ' ']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plugin_is_found_in_messages_of_kong() {
        for (words, name) in [
            (
                "error loading plugin schemas: on plugin 'a-b': a-b plugin is enabled but not installed; no plugin found",
                Some("a-b"),
            ),
            (
                "error building initial plugins: golden plugin is in use but not enabled",
                Some("golden"),
            ),
            (
                "error loading module 'kong.plugins.x.handler': /d/kong/plugins/x/handler.lua:1: module 'kong.plugins.base_plugin' not found",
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
            assert_eq!(subject(words).as_deref(), name, "{words}");
        }
    }
}
