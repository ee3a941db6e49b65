//! Checks the command line of `kctl plugin try`, and packs the sources that it names.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use kctl_apply::problem::reject_path;
use kctl_client::options::AcceptArg;
use kctl_client::{CliError, CommandOutcome, plain_note};
use kctl_export::{TreeRelease, check_no_conflicts};
use kctl_install::resolve::resolve;
use kctl_install::source::{InstallDestination, NewLock};
use kctl_kong::scratch::rehearsal::Confinement;
use kctl_kong_config::depth::check_depth;
use kctl_kong_config::patch::{assign, parse_value};
use kctl_lint::KongTarget;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::intent::IntendedEffects;
use kctl_protocol::rehearsal::RehearsalTask;
use kctl_source::{FetchRequest, SourceOptions, SourceReference};
use serde_json::Value;

use crate::args::TryArgs;
use crate::files::DeckFiles;
use crate::probes::{self, ProbeWithBody};

/// The index of the plugin that `--against` replaces, in each list of references or releases.
const FIRST_PLUGIN: usize = 0;

pub struct TrialInput {
    /// The values of `FIELD=VALUE`.
    pub config: Value,
    /// The requests of `--probe`.
    pub probes: Vec<ProbeWithBody>,
    /// The requests of `--probe` without their bodies, and the effects that `--accept` allows.
    pub task: RehearsalTask,
    /// Whether the plugin may use the network.
    pub confinement: Confinement,
    pub shows_secrets: bool,
    files: Vec<PathBuf>,
    /// The plugins and their dependencies. They are parsed once, because a path that is missing
    /// while the user edits it would look like the name of a rock.
    references: Vec<SourceReference>,
    /// Another release of the plugin, to compare with.
    against: Option<SourceReference>,
    options: SourceOptions,
    /// An option that the user gave and that fits only one plugin, for the error if there are
    /// several.
    single_plugin_option: Option<&'static str>,
}

/// The plugins for one Kong, in the order of the command line.
#[derive(Default)]
pub struct Plugins {
    pub releases: Vec<TreeRelease>,
    /// The directory or file of each release.
    pub sources: Vec<PathBuf>,
}

/// What one trial has read from the user's files.
pub struct Packed {
    pub new: Plugins,
    /// With `--against`.
    pub former: Option<Plugins>,
    pub files: Option<DeckFiles>,
    /// The chosen dependencies, for the file of `--lock`.
    pub lock: Option<NewLock>,
}

impl Packed {
    pub fn digests(&self) -> Vec<Digest> {
        std::iter::once(&self.new)
            .chain(&self.former)
            .flat_map(|plugins| &plugins.releases)
            .map(|release| release.loaded.package.digest())
            .collect()
    }
}

impl TrialInput {
    pub fn of(args: &TryArgs) -> CommandOutcome<Self> {
        let mut sources = vec![args.source.reference.as_path()];
        let mut assignments = Vec::new();
        // clap puts all further operands into `dependencies`, including those like `FIELD=VALUE`.
        for word in &args.source.dependencies {
            match parse_assignment(word) {
                Some(assignment) => assignments.push(assignment),
                None => sources.push(word),
            }
        }

        let current_dir = Path::new("");
        let parse_reference = |word: &Path| SourceReference::parse(word, current_dir);
        let references = SourceReference::parse_all(sources, parse_reference)?;
        warn_of_stray_word(&references);
        let probes = probes::read(args).map_err(CliError::Usage)?;
        let mut config = serde_json::Map::new();
        for (path, text) in &assignments {
            check_depth(&format!("config.{path}"), text)?;
            assign(&mut config, path, &parse_value(text)).map_err(reject_path)?;
        }
        Ok(Self {
            config: config.into(),
            shows_secrets: args.show_env_values,
            task: RehearsalTask {
                probes: probes.iter().map(|probe| probe.head.clone()).collect(),
                intended: IntendedEffects {
                    open: args.accept.contains(&AcceptArg::Open),
                    rejections: args.accept.contains(&AcceptArg::Rejections),
                    slower: args.accept.contains(&AcceptArg::Slower),
                    findings: args.accept.contains(&AcceptArg::Rehearsal),
                    server_errors: args.accept.contains(&AcceptArg::ServerErrors),
                    limits: false,
                },
            },
            confinement: if args.network {
                Confinement::Open
            } else {
                Confinement::Sealed
            },
            probes,
            files: args.files.clone(),
            references,
            against: args.against.as_deref().map(parse_reference).transpose()?,
            options: args.source.options(),
            single_plugin_option: args.source.single_plugin_option(),
        })
    }

    /// The sources and decK files that are on this machine.
    pub fn local_paths(&self) -> Vec<PathBuf> {
        let references = self.references.iter().chain(&self.against);
        references
            .filter_map(|reference| match reference {
                SourceReference::Path(path) => Some(path.clone()),
                SourceReference::Url(_) | SourceReference::Rock(_) => None,
            })
            .chain(self.files.iter().cloned())
            .collect()
    }

    pub async fn pack(&self, kong: KongTarget) -> CommandOutcome<Packed> {
        let files = DeckFiles::read(&self.files)?;
        let request = FetchRequest::new(self.options.clone(), self.references.clone());
        let (new, lock) = self.pack_request(request, kong).await?;
        let mut former = None;
        if let Some(against) = &self.against {
            let (plugins, _lock) = self.pack_request(self.request_for(against), kong).await?;
            ensure_same_plugin(&plugins.releases[FIRST_PLUGIN], &new.releases[FIRST_PLUGIN])?;
            former = Some(plugins);
        }
        Ok(Packed {
            new,
            former,
            files,
            lock,
        })
    }

    /// What to pack for `--against`: that source in place of the plugin's, with the same
    /// dependencies. The options that identify the new release do not apply to it.
    fn request_for(&self, against: &SourceReference) -> FetchRequest {
        let mut options = self.options.clone();
        options.sha256 = None;
        options.lock = None;
        options.choice.as_version = None;
        let mut references = self.references.clone();
        references[FIRST_PLUGIN] = against.clone();
        FetchRequest::new(options, references)
    }

    async fn pack_request(
        &self,
        request: FetchRequest,
        kong: KongTarget,
    ) -> CommandOutcome<(Plugins, Option<NewLock>)> {
        let destination = InstallDestination {
            cluster: None,
            kong: Some(kong),
            may_ask: false,
        };
        let mut plugins = Plugins::default();
        let (resolved, lock) = resolve(request, &destination, self.single_plugin_option).await?;
        for plugin in resolved {
            kong.ensure_not_bundled(&plugin.loaded.package.plugin)?;

            plugins.sources.push(plugin.source.path);
            plugins.releases.push(TreeRelease {
                loaded: plugin.loaded,
                signatures: BTreeSet::new(),
                // The trial's Kong always gets the nginx settings that the plugin declares.
                set_nginx: true,
            });
        }
        check_no_conflicts(&plugins.releases)?;
        Ok((plugins, lock))
    }
}

/// Reads `FIELD=VALUE`. In a path or a URL, a slash comes before any `=`.
pub fn parse_assignment(word: &Path) -> Option<(String, String)> {
    let (field, value) = word.to_str()?.split_once('=')?;
    let is_field = !field.is_empty() && !field.contains('/');
    is_field.then(|| (field.to_owned(), value.to_owned()))
}

/// In `./x header X-Foo`, the user has probably forgotten a `=`.
fn warn_of_stray_word(references: &[SourceReference]) {
    let first_rock = references
        .iter()
        .skip(1)
        .find_map(|reference| match reference {
            SourceReference::Rock(rock) => Some(rock.full_name()),
            SourceReference::Path(_) | SourceReference::Url(_) => None,
        });
    if let Some(name) = first_rock {
        plain_note!("▲ taking {name} for the name of a rock; to set a field, write FIELD=VALUE");
    }
}

fn ensure_same_plugin(former: &TreeRelease, new: &TreeRelease) -> CommandOutcome {
    let former = &former.loaded.package.plugin;
    let new = &new.loaded.package.plugin;
    if former == new {
        return Ok(());
    }
    Err(CliError::usage(
        Code::NO_PLUGIN_FOUND,
        format!("the source of --against has the plugin {former}, not {new}"),
        format!("name another release of {new}"),
    ))
}
