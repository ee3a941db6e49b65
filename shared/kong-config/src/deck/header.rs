//! The fields at the top of the files, which concern all plugins.

use std::collections::BTreeMap;

use super::PluginRequirement;
use super::field;
use super::known::{self, INFO};
use super::node::Node;
use super::problem::{
    DeckProblems, FILE_INVALID, FILES_CONFLICT, FileLine, TAG_INVALID, UNSUPPORTED,
};
use super::selection::Selection;

const VERSIONS: [&str; 3] = ["1.1", "2.1", "3.0"];

#[derive(Debug, Default)]
pub(super) struct Header<'a> {
    version: bool,
    pub workspace: Option<(String, FileLine)>,
    pub selection: Selection,
    /// `_plugin_configs` with the number of their values.
    pub configs: BTreeMap<&'a str, (&'a Node, usize)>,
    pub plugins: Vec<PluginRequirement>,
}

impl<'a> Header<'a> {
    /// Reads one of the fields [`known::TOP`].
    pub fn read(&mut self, name: &str, node: &'a Node, problems: &mut DeckProblems) {
        match name {
            "_format_version" => {
                self.version = true;
                // Without quotes it is a number, but there is no doubt about what it means.
                if !node
                    .written()
                    .is_some_and(|version| VERSIONS.contains(&version) || version == "3")
                {
                    let hint = "write _format_version: \"3.0\"";
                    problems.add(
                        FILE_INVALID,
                        node.at,
                        name,
                        "unknown version of the format",
                        hint,
                    );
                }
            }
            "_info" => self.info(node, problems),
            "_workspace" => self.workspace(node, problems),
            "_plugin_configs" => self.configs(node, problems),
            "_kctl" => self.extension(node, problems),
            "_konnect" if !node.is_null() => {
                let message = "the file is for a control plane in Konnect, not for your own nodes";
                problems.add(
                    UNSUPPORTED,
                    node.at,
                    name,
                    message,
                    "remove _konnect if you want to use the file here",
                );
            }
            _ => {}
        }
    }

    /// Without any version, the files are probably something else, and reading them as "no plugins" would be dangerous.
    pub fn check(&self, problems: &mut DeckProblems) {
        if !self.version && problems.is_empty() {
            let at = FileLine { file: 0, line: 1 };
            let hint = "add this line at the top if it is a decK file: _format_version: \"3.0\"";
            problems.add(FILE_INVALID, at, "", "no file has a _format_version", hint);
        }
    }

    fn info(&mut self, node: &Node, problems: &mut DeckProblems) {
        for (path, name, value) in fields(node, "_info", &INFO, problems) {
            if name == "select_tags" {
                let tags = field::texts(value, &path, problems);
                // Kong would take such a tag for two, and a prune would reach the entities of others.
                if tags.iter().any(|tag| tag.contains([',', '/'])) {
                    let message = "a tag contains a comma or a slash";
                    problems.add(
                        TAG_INVALID,
                        value.at,
                        &path,
                        message,
                        "use another character",
                    );
                }
                self.selection.add(tags, value.at);
            }
        }
    }

    fn workspace(&mut self, node: &Node, problems: &mut DeckProblems) {
        let Some(name) = field::text(node, "_workspace", problems) else {
            return;
        };
        match &self.workspace {
            Some((other, at)) if *other != name => {
                let message = format!(
                    "the workspace is {name} here and {other} in {}",
                    problems.place(*at, "")
                );
                problems.add(
                    FILES_CONFLICT,
                    node.at,
                    "_workspace",
                    message,
                    "use the files of one workspace at a time",
                );
            }
            _ => self.workspace = Some((name, node.at)),
        }
    }

    fn configs(&mut self, node: &'a Node, problems: &mut DeckProblems) {
        for (key, value) in field::map(node, "_plugin_configs", problems) {
            let path = format!("_plugin_configs.{}", key.text);
            field::map(value, &path, problems);
            if let Some((other, _)) = self.configs.insert(&key.text, (value, value.size().0)) {
                let message = format!(
                    "{} has a configuration of the same name",
                    problems.place(other.at, "")
                );
                problems.add(
                    FILES_CONFLICT,
                    value.at,
                    &path,
                    message,
                    "rename one of the two",
                );
            }
        }
    }

    /// Reads kctl's own extension: the plugins that the configurations need.
    fn extension(&mut self, node: &Node, problems: &mut DeckProblems) {
        for (path, _, plugins) in fields(node, "_kctl", &["plugins"], problems) {
            for (index, plugin) in field::list(plugins, &path, problems).iter().enumerate() {
                let path = format!("{path}[{index}]");
                let mut found = BTreeMap::new();
                for (path, name, value) in
                    fields(plugin, &path, &["name", "version", "source"], problems)
                {
                    found.extend(field::text(value, &path, problems).map(|text| (name, text)));
                }

                let Some(name) = found.remove("name") else {
                    if plugin.is_map() && plugin.get("name").is_none() {
                        problems.nameless_plugin(plugin.at, &path);
                    }
                    continue;
                };

                self.plugins.push(PluginRequirement {
                    name,
                    version: found.remove("version"),
                    source: found.remove("source"),
                    place: problems.place(plugin.at, &path),
                });
            }
        }
    }
}

/// The known fields of a map with their paths; reports all others.
fn fields<'a>(
    node: &'a Node,
    path: &str,
    known: &[&str],
    problems: &mut DeckProblems,
) -> Vec<(String, &'a str, &'a Node)> {
    let mut found = Vec::new();
    for (key, value) in field::map(node, path, problems) {
        let path = format!("{path}.{}", key.text);
        if known.contains(&key.text.as_str()) {
            found.push((path, key.text.as_str(), value));
        } else {
            problems.unknown_field(value.at, &path, known::suggestion(&key.text, known));
        }
    }
    found
}
