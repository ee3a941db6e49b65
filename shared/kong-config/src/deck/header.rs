//! Reads the top-level fields of decK files that begin with `_`, such as `_format_version`, `_info`
//! and `_plugin_configs`. One [`Header`] collects them from all files.

use std::collections::BTreeMap;

use super::PluginRequirement;
use super::field;
use super::known::{self, INFO_FIELDS};
use super::node::Node;
use super::problem::{
    DeckProblems, FILE_INVALID, FILES_CONFLICT, FileLine, NO_PATH, TAG_INVALID, UNSUPPORTED,
};
use super::selection::Selection;

const VERSIONS: [&str; 3] = ["1.1", "2.1", "3.0"];

#[derive(Debug, Default)]
pub(super) struct Header<'a> {
    has_version: bool,
    /// The workspace's name, and the line that sets it.
    pub workspace: Option<(String, FileLine)>,
    /// The `select_tags` of each file.
    pub selection: Selection,
    /// The entries of `_plugin_configs`, by name.
    pub configs: BTreeMap<&'a str, SharedConfig<'a>>,
    /// The entries of `_kctl.plugins`.
    pub plugins: Vec<PluginRequirement>,
    /// Whether a file has `_kctl.plugins`, even if that is empty.
    pub lists_plugins: bool,
}

/// A configuration that plugins can include with `_config: NAME`.
#[derive(Debug)]
pub(super) struct SharedConfig<'a> {
    pub node: &'a Node,
    /// Each plugin that includes it is charged this many values against the memory budget.
    pub value_count: usize,
}

impl<'a> Header<'a> {
    /// Reads one of the fields [`known::HEADER_FIELDS`].
    pub fn read(&mut self, name: &str, node: &'a Node, problems: &mut DeckProblems) {
        match name {
            "_format_version" => self.read_version(node, problems),
            "_info" => self.read_info(node, problems),
            "_workspace" => self.read_workspace(node, problems),
            "_plugin_configs" => self.read_shared_configs(node, problems),
            "_kctl" => self.read_extension(node, problems),
            "_konnect" if !node.is_null() => {
                let message = "the file is for a control plane in Konnect, not for your own nodes";
                let hint = "remove _konnect if you want to use the file here";
                problems.add(UNSUPPORTED, node.at, name, message, hint);
            }
            _ => {}
        }
    }

    /// Reports a problem if no file has a `_format_version`. The files are then probably something
    /// else, and reading them as "no plugins" would be dangerous.
    pub fn require_version(&self, problems: &mut DeckProblems) {
        if !self.has_version && problems.is_empty() {
            let at = FileLine { file: 0, line: 1 };
            let hint = "add this line at the top if it is a decK file: _format_version: \"3.0\"";
            problems.add_to_line(at, "no file has a _format_version", hint);
        }
    }

    fn read_version(&mut self, node: &Node, problems: &mut DeckProblems) {
        self.has_version = true;
        // An unquoted version is a number in YAML. It is accepted, because its meaning is clear.
        let is_known = node
            .scalar_text()
            .is_some_and(|version| VERSIONS.contains(&version) || version == "3");
        if !is_known {
            let hint = "write _format_version: \"3.0\"";
            let message = "unknown version of the format";
            problems.add(FILE_INVALID, node.at, "_format_version", message, hint);
        }
    }

    fn read_info(&mut self, node: &Node, problems: &mut DeckProblems) {
        for (name, path, value) in read_known_fields(node, "_info", &INFO_FIELDS, problems) {
            if name == "select_tags" {
                let tags = field::read_texts(value, &path, problems);
                // Kong reads `,` and `/` as separators between tags. `--prune` deletes by these
                // tags, so it could then delete the entities of another team.
                if tags.iter().any(|tag| tag.contains([',', '/'])) {
                    let message = "a tag contains a comma or a slash";
                    let hint = "use another character";
                    problems.add(TAG_INVALID, value.at, &path, message, hint);
                }
                self.selection.add(tags, value.at);
            }
        }
    }

    fn read_workspace(&mut self, node: &Node, problems: &mut DeckProblems) {
        let Some(name) = field::read_text(node, "_workspace", problems) else {
            return;
        };
        match &self.workspace {
            Some((other, at)) if *other != name => {
                let message = format!(
                    "the workspace is {name} here and {other} in {}",
                    problems.place(*at, NO_PATH)
                );
                let hint = "use the files of one workspace at a time";
                problems.add(FILES_CONFLICT, node.at, "_workspace", message, hint);
            }
            _ => self.workspace = Some((name, node.at)),
        }
    }

    fn read_shared_configs(&mut self, node: &'a Node, problems: &mut DeckProblems) {
        for (key, value) in field::read_map(node, "_plugin_configs", problems) {
            let path = format!("_plugin_configs.{}", key.text);
            // Reports a configuration that is no map.
            field::read_map(value, &path, problems);
            let config = SharedConfig {
                node: value,
                value_count: value.size().values,
            };
            if let Some(other) = self.configs.insert(&key.text, config) {
                let message = format!(
                    "{} has a configuration of the same name",
                    problems.place(other.node.at, NO_PATH)
                );
                let hint = "rename one of the two";
                problems.add(FILES_CONFLICT, value.at, &path, message, hint);
            }
        }
    }

    /// Reads kctl's own extension: the plugins that the configurations need.
    fn read_extension(&mut self, node: &Node, problems: &mut DeckProblems) {
        for (_, path, value) in read_known_fields(node, "_kctl", &["plugins"], problems) {
            self.lists_plugins = true;
            for (index, plugin) in field::read_list(value, &path, problems).iter().enumerate() {
                let path = format!("{path}[{index}]");
                self.plugins
                    .extend(read_requirement(plugin, &path, problems));
            }
        }
    }
}

fn read_requirement(
    plugin: &Node,
    path: &str,
    problems: &mut DeckProblems,
) -> Option<PluginRequirement> {
    let mut texts = BTreeMap::new();
    for (name, path, value) in
        read_known_fields(plugin, path, &["name", "version", "source"], problems)
    {
        if let Some(text) = field::read_text(value, &path, problems) {
            texts.insert(name, text);
        }
    }
    if plugin.is_map() && plugin.get("name").is_none() {
        problems.add_nameless_plugin(plugin.at, path);
    }

    Some(PluginRequirement {
        name: texts.remove("name")?,
        version: texts.remove("version"),
        source: texts.remove("source"),
        place: problems.place(plugin.at, path),
    })
}

/// The name, path and value of each known field of a map; reports all others.
fn read_known_fields<'a>(
    node: &'a Node,
    path: &str,
    known: &[&str],
    problems: &mut DeckProblems,
) -> Vec<(&'a str, String, &'a Node)> {
    let mut fields = Vec::new();
    for (key, value) in field::read_map(node, path, problems) {
        let path = format!("{path}.{}", key.text);
        if known.contains(&key.text.as_str()) {
            fields.push((key.text.as_str(), path, value));
        } else {
            problems.add_unknown_field(value.at, &path, known::suggest_field(&key.text, known));
        }
    }
    fields
}
