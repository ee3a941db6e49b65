//! decK files: the format in which users describe plugin configurations.
//!
//! [`read`] accepts decK's files with the same meaning, and also Kong's own declarative files.
//! Where decK would silently do something unintended, it reports a problem. [`write()`] produces a
//! file that both decK and Kong accept.
//!
//! Reading has these steps:
//!
//! 1. [`text`] decodes each file, and [`template`] evaluates its `${{ … }}` expressions.
//! 2. [`yaml`] parses the result into a tree of [`Node`]s that know their lines.
//! 3. [`header`] reads top-level fields such as `_info`, and [`nested`] finds the plugins.
//! 4. [`mod@plugin`] turns each plugin into a [`ConfigEntry`].
//!
//! All steps share a [`Budget`], which limits the memory that the files may expand to.

pub(crate) mod budget;
mod config;
mod field;
mod gateway;
mod header;
mod known;
mod lines;
mod nested;
mod node;
mod plugin;
pub mod problem;
pub(crate) mod scalar;
mod selection;
mod template;
mod text;
pub(crate) mod write;
pub(crate) mod yaml;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub use self::gateway::read_gateway;
pub use self::problem::{DeckProblem, FilePosition};
pub use self::text::MAX_FILE_BYTES;
pub use self::write::{to_plugin_fields, write, write_requirements};

use self::budget::Budget;
use self::header::Header;
use self::known::HEADER_FIELDS;
use self::lines::LineTree;
use self::nested::{Entities, PluginNode};
use self::node::Node;
use self::problem::{DeckProblems, NO_PATH};
use crate::ConfigEntry;
use crate::scope::DeclaredObject;

/// One file as it is on disk: YAML or JSON.
#[derive(Clone, Copy, Debug)]
pub struct DeckSource<'a> {
    /// For messages.
    pub name: &'a str,
    pub bytes: &'a [u8],
}

/// What a set of files says about plugins.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DeckContents {
    /// In the order of the files.
    pub entries: Vec<LocatedEntry>,
    /// Entities in Kong with all these tags belong to these files. `--prune`, which deletes the
    /// entities that the files lack, touches no others.
    pub select_tags: BTreeSet<String>,
    /// Set if the files have different `select_tags`, so a prune must not use them.
    pub prune_conflict: Option<DeckProblem>,
    pub workspace: Option<String>,
    /// How many entities of other kinds the files have; they are left to decK.
    pub other_entity_counts: BTreeMap<String, usize>,
    /// The plugins to install, as opposed to their configurations in `entries`. They come
    /// from kctl's extension `_kctl`.
    pub plugins: Vec<PluginRequirement>,
    /// Whether a file has `_kctl.plugins`, even if that is empty.
    pub lists_plugins: bool,
    /// The entities that a configuration can be attached to, such as routes and services.
    pub objects: Vec<DeclaredObject>,
}

/// A configuration and where it was found.
#[derive(Clone, Debug, PartialEq)]
pub struct LocatedEntry {
    pub entry: ConfigEntry,
    pub place: FilePosition,
    lines: LineTree,
    files: Arc<[String]>,
}

impl LocatedEntry {
    /// The place of a field: `enabled`, `config.redis.host`, `config.paths[0]` or `config.paths.0`.
    /// If the file lacks the field, returns the place of the nearest enclosing one. A value that
    /// comes from the shared section `_plugin_configs` has its place in that section.
    pub fn place_of(&self, field: &str) -> FilePosition {
        let at = self.lines.find(field);
        let file = self
            .files
            .get(at.file as usize)
            .cloned()
            .unwrap_or_default();
        let path = if field.is_empty() {
            self.place.path.clone()
        } else {
            format!("{}.{field}", self.place.path)
        };
        FilePosition {
            file,
            line: at.line as usize,
            path,
        }
    }
}

/// A plugin that the files ask for in `_kctl: {plugins: [{name, version, source}]}`. decK rejects
/// files with `_kctl`, so teams that use both keep it in a file of its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PluginRequirement {
    pub name: String,
    pub version: Option<String>,
    /// A path, relative to the file of `place`, a URL or the name of a rock.
    pub source: Option<String>,
    pub place: FilePosition,
}

/// Reads a set of files as one configuration. `env` looks up environment variables.
///
/// What depends on Kong is left to [`crate::compare`]: schemas, references, and entries that
/// exclude each other.
///
/// # Errors
///
/// All problems that can be found in one go, in the order of the files. Their codes are the
/// constants of [`problem`].
pub fn read(
    files: &[DeckSource<'_>],
    env: &dyn Fn(&str) -> Option<String>,
) -> Result<DeckContents, Vec<DeckProblem>> {
    let no_ignored_fields = [];
    read_with_roots(files, env, &no_ignored_fields).map(|(contents, _)| contents)
}

/// As [`read`], but also returns the parsed files, and skips the top-level `ignored_fields`.
fn read_with_roots(
    files: &[DeckSource<'_>],
    env: &dyn Fn(&str) -> Option<String>,
    ignored_fields: &[&str],
) -> Result<(DeckContents, Vec<Node>), Vec<DeckProblem>> {
    let mut problems = DeckProblems::new(files.iter().map(|source| source.name));
    let mut budget = Budget::new();
    let roots: Vec<Node> = (0..)
        .zip(files)
        .filter_map(|(file_index, source)| {
            parse_file(file_index, source.bytes, env, &mut budget, &mut problems)
        })
        .collect();

    // With thousands of duplicate keys, the next steps would take quadratic time.
    if problems.is_full() {
        return Err(problems.into_sorted());
    }

    let mut header = Header::default();
    let mut entities = Entities::default();
    for (key, node) in roots.iter().flat_map(Node::entries) {
        if ignored_fields.contains(&key.text.as_str()) {
            continue;
        }
        if HEADER_FIELDS.contains(&key.text.as_str()) {
            header.read(&key.text, node, &mut problems);
        } else {
            entities.read(&key.text, node, &mut problems);
        }
    }
    header.require_version(&mut problems);

    // A file without `select_tags` inherits those of a file that has only a header.
    let plugin_lines = entities.plugins.iter().map(|plugin| plugin.node.at);
    header
        .selection
        .inherit_tags(&roots, plugin_lines, &mut problems);

    let entries = read_entries(
        files,
        &entities.plugins,
        &header,
        &mut budget,
        &mut problems,
    );
    if !problems.is_empty() {
        return Err(problems.into_sorted());
    }

    // A conflict is an error only in a prune. `problems` just supplies the names of the files.
    let prune_conflict = header.selection.find_prune_conflict(&problems);
    let contents = DeckContents {
        entries,
        select_tags: header.selection.all_tags(),
        prune_conflict,
        workspace: header.workspace.map(|(name, _)| name),
        other_entity_counts: entities.others,
        plugins: header.plugins,
        lists_plugins: header.lists_plugins,
        objects: entities.objects,
    };
    Ok((contents, roots))
}

/// Turns the plugins of all files into entries.
fn read_entries(
    files: &[DeckSource<'_>],
    plugins: &[PluginNode],
    header: &Header,
    budget: &mut Budget,
    problems: &mut DeckProblems,
) -> Vec<LocatedEntry> {
    let names: Arc<[String]> = files.iter().map(|source| source.name.to_owned()).collect();
    let mut entries = Vec::new();
    for plugin_node in plugins {
        // A file could exhaust the memory with a long tag that thousands of plugins inherit.
        let cost = budget::weight(inherited_bytes(plugin_node, header));
        if let Err(error) = budget.charge_copies(cost) {
            problems.add_fatal(plugin_node.node.at, &plugin_node.path, error);
            break;
        }
        let (entry, lines) = plugin::read(plugin_node, header, budget, problems);
        let place = problems.place(plugin_node.node.at, &plugin_node.path);
        entries.push(LocatedEntry {
            entry,
            place,
            lines,
            files: names.clone(),
        });
    }
    entries
}

/// The size of what each entry gets a copy of: its file's tags, and the name of its parent entity.
fn inherited_bytes(plugin: &PluginNode, header: &Header) -> usize {
    let tags = header.selection.tags_of(plugin.node.at.file);
    let tag_bytes: usize = tags.map(|tag| size_of::<String>() + tag.len()).sum();
    tag_bytes + plugin.parent.map_or(0, |parent| parent.reference().len())
}

/// Parses one file, which must be a map. `file` is its index among the sources.
fn parse_file(
    file: u32,
    bytes: &[u8],
    env: &dyn Fn(&str) -> Option<String>,
    budget: &mut Budget,
    problems: &mut DeckProblems,
) -> Option<Node> {
    let text = text::decode(file, bytes, problems)?;
    let rendered = template::render(file, text, env, problems);
    let root = yaml::parse(file, &rendered, budget, problems)?;
    // This call only reports a root that is no map.
    field::read_map(&root, NO_PATH, problems);
    Some(root)
}
