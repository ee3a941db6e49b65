//! Reads decK files into a request, and remembers where each configuration came from.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use kctl_control_plane::plugin_config::message;
use kctl_kong_config::deck::{self, FilePosition, LocatedEntry, PluginRequirement, Source};
use kctl_shared::codes::Code;
use kctl_shared::proto::v1::ConfigsRequest;

use super::environment::EnvValues;
use super::report::{DiffOutput, ProblemOutput, UNCHANGED};
use crate::cli::FilesArgs;
use crate::command_context::CommandContext;
use crate::fail::{CliError, Outcome};

#[derive(Clone, Default)]
pub struct Files {
    pub request: ConfigsRequest,
    pub left_alone: BTreeMap<String, usize>,
    pub plugins: Vec<PluginRequirement>,
    /// What problems in these files mean for the cluster, as a line of text.
    pub outcome: &'static str,
    pub entries: Vec<LocatedEntry>,
    pub env_values: EnvValues,
    pub show_env_values: bool,
}

impl Files {
    /// Reads all files as one configuration. Prints their problems, if any, and fails then.
    pub fn read(ctx: &CommandContext, args: &FilesArgs) -> Outcome<Self> {
        Self::parse(args).or_else(|report| report.print(ctx).and(Err(CliError::LintErrors)))
    }

    /// The error is a report that has only problems.
    fn parse(args: &FilesArgs) -> Result<Self, Box<DiffOutput>> {
        if args.files.is_empty() {
            return Ok(Self::default());
        }
        let mut read = Vec::new();
        for given in &args.files {
            let unreadable =
                |path: &Path, error| DiffOutput::unreadable(path.display().to_string(), &error);
            for path in files_of(given).map_err(|error| unreadable(given, error))? {
                read.push((
                    path.display().to_string(),
                    bytes(&path).map_err(|error| unreadable(&path, error))?,
                ));
            }
        }

        let sources: Vec<_> = read
            .iter()
            .map(|(name, bytes)| Source { name, bytes })
            .collect();
        let used = RefCell::new(BTreeSet::new());
        let env = |name: &str| {
            std::env::var(name)
                .ok()
                .inspect(|value| used.borrow_mut().extend([value.clone()]))
        };
        let found = deck::read(&sources, &env).map_err(|problems| {
            DiffOutput::of_problems(problems.into_iter().map(ProblemOutput::from).collect())
        })?;
        if let Some(conflict) = found.prune_conflict.filter(|_| args.prune) {
            return Err(DiffOutput::of_problems(vec![conflict.into()]));
        }
        if let Some(workspace) = found.workspace.as_ref().filter(|name| *name != "default") {
            let file = sources
                .first()
                .map(|source| source.name.to_owned())
                .unwrap_or_default();
            return Err(DiffOutput::of_problems(vec![ProblemOutput {
                code: Code::CONFIG_UNSUPPORTED,
                message: format!(
                    "the file is for workspace {workspace}, but kctl manages only the default one"
                ),
                place: FilePosition {
                    file,
                    line: 0,
                    path: "_workspace".into(),
                },
                hint: "use decK for other workspaces".into(),
            }]));
        }
        let request = ConfigsRequest {
            group: args.group.group.clone(),
            configs: found
                .entries
                .iter()
                .map(|located| message(&located.entry))
                .collect(),
            delete: Vec::new(),
            prune: args.prune,
            prune_tags: found.select_tags.into_iter().collect(),
            adopt: args.adopt,
        };
        let left_alone = found.left_alone;
        let plugins = found.plugins;
        let entries = found.entries;
        let env_values = EnvValues::new(used.take());
        let show_env_values = args.show_env_values;
        Ok(Self {
            request,
            left_alone,
            plugins,
            outcome: UNCHANGED,
            entries,
            env_values,
            show_env_values,
        })
    }

    /// The request with only the configurations of some plugins.
    pub fn only(&self, is_meant: impl Fn(&str) -> bool) -> Self {
        let mut files = Self {
            plugins: Vec::new(),
            ..self.clone()
        };
        files
            .request
            .configs
            .retain(|config| is_meant(&config.plugin));
        files
            .entries
            .retain(|located| is_meant(&located.entry.name));
        files
    }

    /// File and line of a field of the configuration at this position of the request.
    pub fn place(&self, index: u32, field: &str) -> Option<FilePosition> {
        self.entries
            .get(index as usize)
            .map(|located| located.place_of(field))
    }
}

/// The path itself, or all YAML and JSON files below a directory.
fn files_of(given: &Path) -> io::Result<Vec<PathBuf>> {
    if given == Path::new("-") || !given.is_dir() {
        return Ok(vec![given.to_owned()]);
    }

    let mut open = BTreeSet::from([given.to_owned()]);
    let mut seen = BTreeSet::new();
    let mut files = Vec::new();
    while let Some(path) = open.pop_first() {
        let extension = path.extension().unwrap_or_default();
        let is_config = ["yaml", "yml", "json"]
            .iter()
            .any(|known| extension.eq_ignore_ascii_case(known));
        // Links can lead in a circle, or to one file twice as in a mounted ConfigMap.
        if !(is_config || path.is_dir())
            || !seen.insert(path.canonicalize().unwrap_or_else(|_| path.clone()))
        {
            continue;
        }
        if path.is_dir() {
            for entry in path.read_dir()? {
                open.insert(entry?.path());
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

fn bytes(path: &Path) -> io::Result<Vec<u8>> {
    if path != Path::new("-") {
        return std::fs::read(path);
    }
    let mut bytes = Vec::new();
    io::stdin().lock().read_to_end(&mut bytes)?;
    Ok(bytes)
}
