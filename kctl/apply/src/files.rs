//! Reads decK files into a request, and remembers where each configuration came from.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use kctl_kong_config::deck::{
    self, DeckProblem, DeckSource, FilePosition, LocatedEntry, PluginRequirement,
};
use kctl_kong_config::message::to_message;
use kctl_kong_config::scope::DeclaredObject;
use kctl_protocol::codes::Code;
use kctl_protocol::proto::v1::ConfigsRequest;

use crate::args::FilesArgs;
use crate::environment::EnvValues;
use crate::problem::{ProblemOutput, UNCHANGED};

/// The decK files of one command, merged.
#[derive(Clone, Debug, Default)]
pub struct MergedDeckFiles {
    pub request: ConfigsRequest,
    /// How many services, routes and so on the files have, by kind. kctl leaves these to decK.
    pub left_alone: BTreeMap<String, usize>,
    /// The plugins that the files ask for with `_kctl`.
    pub plugins: Vec<PluginRequirement>,
    /// Whether a file has `_kctl.plugins`, even if that is empty.
    pub lists_plugins: bool,
    /// The routes, services and consumers that the files define, and configure plugins for.
    pub objects: Vec<DeclaredObject>,
    /// The configurations of `request`, in the same order, with their places in the files.
    pub entries: Vec<LocatedEntry>,
    pub env_values: EnvValues,
    pub show_env_values: bool,

    // The command updates the remaining fields as it goes, for its report.
    /// The installed plugins that the files do not list, and that kctl does not remove.
    pub unlisted: Vec<String>,
    /// The line to print after problems. It says what the command has changed so far.
    pub failure_note: &'static str,
}

impl MergedDeckFiles {
    /// Whether the files list plugins to install, and neither write nor delete a configuration.
    pub fn has_only_plugins(&self) -> bool {
        let request = &self.request;
        self.lists_plugins
            && request.configs.is_empty()
            && request.delete.is_empty()
            && !request.prune
    }

    /// Reads all files as one configuration.
    pub fn read(args: &FilesArgs) -> Result<Self, Vec<ProblemOutput>> {
        if args.files.is_empty() {
            return Ok(Self::default());
        }
        let contents = read_all(&args.files)?;
        let (document, used_values) = parse_recording_env_values(&contents, deck::read)?;

        // `select_tags` limit what `--prune` deletes, so all files must have the same.
        if args.prune
            && let Some(conflict) = document.prune_conflict
        {
            return Err(vec![conflict.into()]);
        }
        if let Some(workspace) = &document.workspace
            && workspace != "default"
        {
            let file = contents.first().map_or("", |(name, _)| name);
            let problem = unsupported_workspace(file, workspace);
            return Err(vec![problem]);
        }

        let request = ConfigsRequest {
            group: args.group.group.clone(),
            configs: document
                .entries
                .iter()
                .map(|located| to_message(&located.entry))
                .collect(),
            delete: Vec::new(),
            prune: args.prune,
            prune_tags: document.select_tags.into_iter().collect(),
            adopt: args.adopt,
            patches: Vec::new(),
        };
        Ok(Self {
            request,
            left_alone: document.other_entity_counts,
            plugins: document.plugins,
            lists_plugins: document.lists_plugins,
            objects: select_referenced(document.objects, &document.entries),
            unlisted: Vec::new(),
            failure_note: UNCHANGED,
            entries: document.entries,
            env_values: EnvValues::new(used_values),
            show_env_values: args.show_env_values,
        })
    }

    pub fn list_configured_plugins(&self) -> BTreeSet<String> {
        let configs = &self.request.configs;
        configs.iter().map(|config| config.plugin.clone()).collect()
    }

    /// A copy with only the configurations of some plugins. It asks for no plugin to be installed.
    pub fn filter_by_plugin(&self, keeps_plugin: impl Fn(&str) -> bool) -> Self {
        let mut files = Self {
            plugins: Vec::new(),
            ..self.clone()
        };
        files
            .request
            .configs
            .retain(|config| keeps_plugin(&config.plugin));
        files
            .entries
            .retain(|located| keeps_plugin(&located.entry.name));
        files
    }

    /// Whether the files also define the entity that the configuration at `index` refers to in
    /// `field`. For example, the field is `route: cart`, and the files have a route named `cart`.
    pub fn defines_target_of(&self, index: u32, field: &str) -> bool {
        let Some(located) = self.entries.get(index as usize) else {
            return false;
        };
        let mut targets = located.entry.scope.parts();
        let Some((kind, target)) = targets.find(|(kind, _)| kind.as_str() == field) else {
            return false;
        };
        self.objects.iter().any(|object| {
            object.kind == kind && object.references().any(|reference| reference == target)
        })
    }

    /// File and line of a field of the configuration at this position of the request.
    pub fn find_position(&self, index: u32, field: &str) -> Option<FilePosition> {
        self.entries
            .get(index as usize)
            .map(|located| located.place_of(field))
    }
}

/// Parses the files. Also returns the values that they take from the environment, to mask them
/// later.
pub fn parse_recording_env_values<T>(
    contents: &[(String, Vec<u8>)],
    parse: impl Fn(&[DeckSource<'_>], &dyn Fn(&str) -> Option<String>) -> Result<T, Vec<DeckProblem>>,
) -> Result<(T, BTreeSet<String>), Vec<ProblemOutput>> {
    let sources = Vec::from_iter(
        contents
            .iter()
            .map(|(name, bytes)| DeckSource { name, bytes }),
    );
    let used_values = RefCell::new(BTreeSet::new());
    let read_variable = |name: &str| -> Option<String> {
        let value = std::env::var(name).ok()?;
        used_values.borrow_mut().insert(value.clone());
        Some(value)
    };
    let document = parse(&sources, &read_variable)
        .map_err(|problems| Vec::from_iter(problems.into_iter().map(ProblemOutput::from)))?;
    Ok((document, used_values.take()))
}

/// Keeps the routes, services and consumers that at least one configuration applies to.
fn select_referenced(
    mut objects: Vec<DeclaredObject>,
    entries: &[LocatedEntry],
) -> Vec<DeclaredObject> {
    let references: BTreeSet<_> = entries
        .iter()
        .flat_map(|located| located.entry.scope.parts())
        .collect();
    objects.retain(|object| {
        object
            .references()
            .any(|text| references.contains(&(object.kind, text.as_str())))
    });
    objects
}

fn unsupported_workspace(file: &str, workspace: &str) -> ProblemOutput {
    ProblemOutput {
        code: Code::CONFIG_UNSUPPORTED,
        message: format!(
            "the file is for workspace {workspace}, but kctl manages only the default one"
        ),
        place: FilePosition {
            file: file.to_owned(),
            // Lines count from 1, so this means that the line is unknown.
            line: 0,
            path: "_workspace".into(),
        },
        hint: "use decK for other workspaces".into(),
        awaits_deck: false,
    }
}

/// Returns the name and content of every file in or below `paths`.
pub fn read_all(paths: &[PathBuf]) -> Result<Vec<(String, Vec<u8>)>, Vec<ProblemOutput>> {
    let read_error = |path: &Path, error| {
        vec![ProblemOutput::from_read_error(
            path.display().to_string(),
            &error,
        )]
    };
    let mut contents = Vec::new();
    for root in paths {
        for path in list_files(root).map_err(|error| read_error(root, error))? {
            let content = read_file_or_stdin(&path).map_err(|error| read_error(&path, error))?;
            contents.push((path.display().to_string(), content));
        }
    }
    Ok(contents)
}

/// The path itself, or all YAML and JSON files below a directory.
fn list_files(root: &Path) -> io::Result<Vec<PathBuf>> {
    if root == Path::new("-") || !root.is_dir() {
        return Ok(vec![root.to_owned()]);
    }

    let mut pending_paths = BTreeSet::from([root.to_owned()]);
    let mut visited_paths = BTreeSet::new();
    let mut files = Vec::new();
    while let Some(path) = pending_paths.pop_first() {
        let extension = path.extension().unwrap_or_default();
        let is_config = ["yaml", "yml", "json"]
            .iter()
            .any(|known| extension.eq_ignore_ascii_case(known));
        if !is_config && !path.is_dir() {
            continue;
        }
        // Links can lead in a circle, or to one file twice as in a mounted ConfigMap.
        let real_path = path.canonicalize().unwrap_or_else(|_| path.clone());
        if !visited_paths.insert(real_path) {
            continue;
        }

        if path.is_dir() {
            for entry in path.read_dir()? {
                pending_paths.insert(entry?.path());
            }
        } else {
            files.push(path);
        }
    }

    if files.is_empty() {
        Err(io::Error::other(
            "the directory has no .yaml, .yml or .json file",
        ))
    } else {
        Ok(files)
    }
}

fn read_file_or_stdin(path: &Path) -> io::Result<Vec<u8>> {
    if path == Path::new("-") {
        kctl_net::file::read_stream(io::stdin(), deck::MAX_FILE_BYTES)
    } else {
        kctl_net::file::read(path, deck::MAX_FILE_BYTES)
    }
}
