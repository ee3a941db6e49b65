//! Sorts the plugins that decK files list in `_kctl.plugins` into requests for their sources, like
//! that of `kctl plugin install`. Plugins may share libraries, so as many entries as possible go
//! into the same request.
//!
//! A file or URL may turn out to be a bundle, an archive of rocks from `kctl plugin bundle`. That
//! must be the first source of its request, so each file or URL gets its own.

use std::collections::BTreeMap;
use std::path::Path;

use kctl_client::{CommandOutcome, release};
use kctl_install::source::Terminal;
use kctl_kong_config::deck::PluginRequirement;
use kctl_lint::instance::InstanceEdits;
use kctl_package::Package;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{PluginView, RockOrigin};
use kctl_rocks::{Requirement, RockVersion};
use kctl_source::{FetchRequest, PluginChoice, Servers, SourceOptions, SourceReference};

/// Entries that are fetched and resolved together.
pub struct SourceRequest<'a> {
    pub entries: Vec<&'a PluginRequirement>,
    pub request: FetchRequest,
}

impl<'a> SourceRequest<'a> {
    fn new(options: SourceOptions) -> Self {
        Self {
            entries: Vec::new(),
            request: FetchRequest::new(options, Vec::new()),
        }
    }

    /// Adds an entry whose plugin comes from `reference`. It inherits `--as` and `--priority` from
    /// the `installed` release, because an entry has no fields for these options.
    pub fn add(
        &mut self,
        entry: &'a PluginRequirement,
        reference: SourceReference,
        installed: Option<&Package>,
    ) {
        let InstanceEdits { original, priority } =
            installed.map(InstanceEdits::of).unwrap_or_default();
        let mut choice = PluginChoice {
            priority,
            ..PluginChoice::default()
        };
        // An entry with the name of its rock takes the plugin inside, whatever that is called.
        let entry_names_rock =
            matches!(&reference, SourceReference::Rock(rock) if rock.name == entry.name);
        if let Some(name_in_source) = original {
            // The plugin was renamed with `--as`, and the entry has the new name.
            choice.name = Some(name_in_source);
            choice.instance = Some(entry.name.clone());
        } else if !entry_names_rock {
            choice.name = Some(entry.name.clone());
        }
        self.request.add(reference, Some(choice));
        self.entries.push(entry);
    }
}

/// Sorts entries into one shared request, and a separate request for each entry that cannot join
/// it.
#[derive(Default)]
pub struct SourceRequests<'a> {
    /// In the order of their first entries.
    pub all: Vec<SourceRequest<'a>>,
    /// The position of the shared request in `all`, once it exists.
    shared_index: Option<usize>,
    /// The rocks in the shared request, by name.
    shared_rocks: BTreeMap<String, Requirement>,
}

impl<'a> SourceRequests<'a> {
    /// Assigns a source to a request, and returns that request.
    pub fn assign(
        &mut self,
        reference: &SourceReference,
        installed: Option<&Package>,
        mut options: SourceOptions,
    ) -> CommandOutcome<&mut SourceRequest<'a>> {
        // Keep the `--allow-shadow` and `--allow-native` that the installed release needed. Such an
        // entry gets its own request, so that they do not spread to other plugins.
        options.load.allow_shadow = installed.is_some_and(release::has_shadows);
        options.load.allow_native = installed.is_some_and(Package::has_native_library);
        let has_permissions = options.load.allow_shadow || options.load.allow_native;
        if has_permissions || !self.can_share(reference, &options.servers)? {
            let index = self.push_empty(options);
            return Ok(&mut self.all[index]);
        }

        if let SourceReference::Rock(rock) = reference {
            self.shared_rocks
                .entry(rock.name.clone())
                .or_insert_with(|| rock.clone());
        }
        let index = match self.shared_index {
            Some(index) => index,
            None => self.push_empty(options),
        };
        self.shared_index = Some(index);
        Ok(&mut self.all[index])
    }

    /// Appends an empty request, and returns its position.
    fn push_empty(&mut self, options: SourceOptions) -> usize {
        self.all.push(SourceRequest::new(options));
        self.all.len() - 1
    }

    /// Whether a source can join the shared request. A source that may be a bundle cannot.
    fn can_share(&self, reference: &SourceReference, servers: &[String]) -> CommandOutcome<bool> {
        match reference {
            // A request can have only one version of a rock.
            SourceReference::Rock(rock) => {
                let shared_rock = self.shared_rocks.get(&rock.name);
                Ok(shared_rock.is_none_or(|shared| shared == rock))
            }
            SourceReference::Path(path) if may_be_bundle(path) => Ok(false),
            // Once the request has a rock from a server, kctl downloads the dependencies of all its
            // plugins. For a local plugin, that is allowed only from servers that the user chose.
            SourceReference::Path(_) => Ok(Servers::open(servers, &Terminal)?.is_chosen_by_user()),
            SourceReference::Url(_) => Ok(false),
        }
    }
}

fn may_be_bundle(path: &Path) -> bool {
    let is_single_rock = path
        .extension()
        .is_some_and(|extension| extension == "rock" || extension == "rockspec");
    !path.is_dir() && !is_single_rock
}

/// Finds the entry that asked for `package`, by the name of the plugin or of its rock. Falls back
/// on the first entry; a request has at least one.
pub fn find_entry<'a>(
    entries: &[&'a PluginRequirement],
    package: &Package,
) -> &'a PluginRequirement {
    let by_name = entries
        .iter()
        .find(|entry| entry.name == package.plugin.as_str());
    let by_rock = package.origin.as_ref().and_then(|origin| {
        entries
            .iter()
            .find(|entry| Requirement::any(&entry.name).matches_name(&origin.rock))
    });
    by_name.or(by_rock).unwrap_or(&entries[0])
}

/// Says where to fetch an entry from. An entry without a source needs `found_rock`, the result of
/// [`find_rock`]. A source is relative to the entry's decK file.
pub fn build_reference(
    entry: &PluginRequirement,
    found_rock: Option<&RockOrigin>,
) -> CommandOutcome<SourceReference> {
    let directory = Path::new(&entry.place.file)
        .parent()
        .unwrap_or(Path::new(""));
    let reference = match found_rock {
        Some(origin) => SourceReference::Rock(Requirement::any(&origin.rock)),
        None => SourceReference::parse(
            Path::new(entry.source.as_deref().unwrap_or_default()),
            directory,
        )?,
    };
    // If the source leaves the rock's version open, the entry's `version` chooses it.
    if let SourceReference::Rock(rock) = &reference
        && rock.is_any()
        && let Some(version) = entry.version.as_deref().and_then(RockVersion::parse)
    {
        return Ok(SourceReference::Rock(Requirement::exactly(
            &rock.full_name(),
            version,
        )));
    }
    Ok(reference)
}

/// The rock of an entry without a source: that of the installed plugin, else one with a usual name.
pub(crate) async fn find_rock(
    entry: &PluginRequirement,
    installed_plugin: Option<&PluginView>,
    servers: &[String],
) -> CommandOutcome<RockOrigin> {
    if let Some(origin) = installed_plugin.and_then(|plugin| plugin.origin.clone()) {
        return Ok(origin);
    }
    let found = Servers::open(servers, &Terminal)?
        .find_rock_for_plugin(&entry.name, installed_plugin.is_some())
        .await?;
    found.ok_or_else(|| {
        let message = format!(
            "{}: {} is not installed, and the file names no source",
            entry.place, entry.name
        );
        let hint = "add `source` with a path, a URL or the name of a rock; \
            or name its server with --rocks-server";
        Fault::new(Code::CONFIG_PLUGIN_NOT_ENABLED, message)
            .hint(hint)
            .into()
    })
}
