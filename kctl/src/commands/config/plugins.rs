//! Compares the plugins that decK files list in `_kctl.plugins` with those of the group.
//!
//! An entry has a name, and may have a version and a source. A path or a URL is packed every time,
//! and compared by content. A version of a rock never changes, so an installed one is not fetched
//! again, unless a lock has to cover it.
//!
//! A release's *origin* is the rock that it was packed from. A *lock* (`--lock`) records exact rocks.
//! Entries whose sources are fetched together form a *batch*.

mod sources;

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong_config::deck::PluginRequirement;
use kctl_package::Package;
use kctl_rocks::{Requirement, RockVersion};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::{PluginView, RockOrigin};
use kctl_source::{Reference, find_installed};

use super::files::Files;
use crate::cli::{FilePluginsArgs, FlowArgs, RocksArgs};
use crate::command_context::CommandContext;
use crate::commands::plugin::change::{build_policy, group_name};
use crate::commands::plugin::install::check::{Candidate, CheckedPlugin, check_for_group, prepare};
use crate::commands::plugin::install::go_server::inherit_options;
use crate::commands::plugin::install::libraries::drop_unwanted_loaders;
use crate::commands::plugin::install::{InstallOptions, ResolvedPlugin, resolve};
use crate::commands::plugin::source::{Destination, NewLock};
use crate::commands::plugin::{catalogue, release};
use crate::fail::{CliError, Outcome};
use crate::query::group_plugins;
use sources::{Batches, EntryBatch, build_reference, find_entry, find_rock};

/// What has to change so that the group has the plugins of the files.
pub struct PluginChanges {
    /// The group's plugins now.
    pub installed: Vec<PluginView>,
    /// The names of the plugins that the files list.
    pub listed: BTreeSet<String>,
    pub installs: Vec<CheckedPlugin>,
    pub removals: Vec<String>,
    pub warnings: Vec<String>,
    pub lock: Option<NewLock>,
    pub options: InstallOptions,
}

/// Where the release for an entry comes from.
enum Supply {
    /// The installed release stays.
    Installed,
    /// The cluster has that version from an earlier upload.
    Stored(Box<Candidate>),
    /// It has to be fetched and packed.
    Source {
        reference: Reference,
        /// For an entry without a source: the rock that was found by the plugin's name.
        found_rock: Option<RockOrigin>,
    },
}

impl PluginChanges {
    /// Reads the group's plugins, and plans no change yet.
    pub async fn none(
        ctx: &CommandContext,
        files: &Files,
        args: &FilePluginsArgs,
        flow: &FlowArgs,
    ) -> Outcome<Self> {
        let group = group_name(&files.request.group);
        // The request id and `--detach` belong to the configurations, which follow the installs.
        let flow = FlowArgs {
            request_id: None,
            detach: false,
            dry_run: false,
            yes: true,
            ..flow.clone()
        };
        let mut options = InstallOptions::for_group(group, flow)?;
        options.lint = args.linter.clone();
        options.request.policy = Some(build_policy(ctx, &args.rollout).await?);
        options.request.force_config = args.force_config;
        // The files decide the version, so reverting them to a lower one must work.
        options.request.allow_downgrade = true;
        Ok(Self {
            installed: group_plugins(ctx, group).await?,
            listed: BTreeSet::new(),
            installs: Vec::new(),
            removals: Vec::new(),
            warnings: Vec::new(),
            lock: None,
            options,
        })
    }

    /// Packs the sources and lints the changed plugins. Also fills in [`Files::unlisted`].
    ///
    /// # Errors
    /// Those of packing and of the linter; `CONFIG_PLUGIN_VERSION`, `PLUGIN_TWICE`.
    pub async fn find(
        ctx: &CommandContext,
        files: &mut Files,
        args: &FilePluginsArgs,
        flow: &FlowArgs,
    ) -> Outcome<Self> {
        if args.prune_plugins && !files.lists_plugins {
            return Err(CliError::usage(
                Code::TARGET_REQUIRED,
                "--prune-plugins needs `_kctl.plugins`, which none of the files has",
                "add the file that lists the plugins; to keep none, write `_kctl: {plugins: []}`",
            ));
        }
        let mut changes = Self::none(ctx, files, args, flow).await?;

        let mut batches = Batches::default();
        let mut candidates = Vec::new();
        for entry in deduplicate(&files.plugins)? {
            let current = find_installed(&changes.installed, &entry.name).cloned();
            let name = current.as_ref().map_or(&entry.name, |plugin| &plugin.name);
            changes.listed.insert(name.clone());
            match locate_release(ctx, entry, current.as_ref(), &args.rocks).await? {
                Supply::Installed => {}
                Supply::Stored(candidate) => candidates.push(*candidate),
                Supply::Source {
                    reference,
                    found_rock,
                } => {
                    let package = download_current(ctx, current.as_ref()).await;
                    changes.keep_permission_to_shadow(package.as_ref());
                    let batch = batches.assign(
                        &reference,
                        package.as_ref(),
                        args.rocks.clone().options(),
                    )?;
                    batch.add(entry, reference, package.as_ref());
                    // An upgrade must come from the server on which its rock was found.
                    if current.is_some()
                        && let Some(origin) = found_rock
                    {
                        batch.request.add_origin(origin);
                    }
                }
            }
        }
        let mut changed = Vec::new();
        for batch in batches.all {
            changed.extend(changes.pack_changed(ctx, batch).await?);
        }
        candidates.extend(prepare(ctx, changed, &changes.options).await?);
        if !candidates.is_empty() {
            changes.installs = check_for_group(ctx, candidates, &changes.options).await?;
        }

        changes.warn_of_operations();
        if files.lists_plugins || files.request.prune {
            changes.decide_on_unlisted(files, args.prune_plugins);
        }
        Ok(changes)
    }

    pub fn is_empty(&self) -> bool {
        self.installs.is_empty() && self.removals.is_empty()
    }

    pub fn find_current(&self, plugin: &str) -> Option<&PluginView> {
        self.installed.iter().find(|view| view.name == plugin)
    }

    /// The options for one more request. The leader would take one with a used id for a retry.
    pub fn fresh_options(&self) -> InstallOptions {
        let mut options = self.options.clone();
        options.request.request_id = uuid::Uuid::now_v7().to_string();
        options
    }

    /// If the installed release replaces modules of Kong, its upgrade may do so too.
    fn keep_permission_to_shadow(&mut self, installed: Option<&Package>) {
        if let Some(package) = installed
            && release::has_shadows(package)
        {
            self.options.allow_shadow.insert(package.plugin.to_string());
        }
    }

    /// Packs the plugins of a batch, and returns those that differ from the installed ones.
    async fn pack_changed(
        &mut self,
        ctx: &CommandContext,
        batch: EntryBatch<'_>,
    ) -> Outcome<Vec<ResolvedPlugin>> {
        let destination = Destination {
            cluster: Some((ctx, &self.options.request.group)),
            kong: self.options.lint.kong,
            may_ask: false,
        };
        let mut changed = Vec::new();
        let single_plugin_option = None;
        for mut plugin in resolve(batch.request, &destination, single_plugin_option).await? {
            match (&mut self.lock, plugin.lock.take()) {
                (Some(lock), Some(more)) => lock.merge(more),
                (None, first_lock) => self.lock = first_lock,
                (Some(_), None) => {}
            }

            plugin.loaded.package =
                drop_unwanted_loaders(ctx, plugin.loaded.package, &self.options.request).await?;
            if let Some(current) = self.find_current(plugin.loaded.package.plugin.as_str()) {
                plugin.loaded.package =
                    inherit_options(ctx, plugin.loaded.package, current).await?;
            }
            let package = &plugin.loaded.package;
            let entry = find_entry(&batch.entries, package);
            self.listed.insert(package.plugin.to_string());
            match self.find_current(package.plugin.as_str()) {
                Some(current) if has_same_content(package, current) => {
                    if !has_version(entry, &current.version, current.origin.as_ref()) {
                        check_version(entry, package)?;
                        self.warnings.push(format!(
                            "{} {} has the same files as the installed {}, which stays",
                            package.plugin, package.version, current.version
                        ));
                    }
                }
                _ => {
                    check_version(entry, package)?;
                    changed.push(plugin);
                }
            }
        }
        Ok(changed)
    }

    fn warn_of_operations(&mut self) {
        for PluginView {
            name, operation, ..
        } in &self.installed
        {
            if !operation.is_empty() && self.listed.contains(name) {
                self.warnings.push(format!(
                    "an operation is still changing {name}, so the nodes may not run what the \
                     files say: kctl operation status {operation}"
                ));
            }
        }
    }

    /// Decides on the installed plugins that the files do not list.
    fn decide_on_unlisted(&mut self, files: &mut Files, prunes: bool) {
        let configured: BTreeSet<&String> = files
            .request
            .configs
            .iter()
            .map(|config| &config.plugin)
            .collect();
        for PluginView { name, .. } in &self.installed {
            if self.listed.contains(name) {
                continue;
            }
            if configured.contains(name) {
                if files.lists_plugins {
                    self.warnings.push(format!(
                        "`_kctl.plugins` lacks {name}; it stays, because the files configure it"
                    ));
                }
            } else if prunes {
                self.removals.push(name.clone());
            } else {
                files.unlisted.push(name.clone());
            }
        }
    }
}

async fn locate_release(
    ctx: &CommandContext,
    entry: &PluginRequirement,
    current: Option<&PluginView>,
    rocks: &RocksArgs,
) -> Outcome<Supply> {
    let with_wanted_version =
        current.filter(|plugin| has_version(entry, &plugin.version, plugin.origin.as_ref()));
    let installed_rock = with_wanted_version.and_then(|plugin| plugin.origin.as_ref());
    let must_fetch_for_lock = rocks.lock.is_some() && installed_rock.is_some();
    let may_keep_installed = with_wanted_version.is_some() && !must_fetch_for_lock;

    let mut found_rock = None;
    if entry.source.is_none() {
        if may_keep_installed {
            return Ok(Supply::Installed);
        }
        let is_from_rock = current.is_some_and(|plugin| plugin.origin.is_some());
        if !is_from_rock && let Some(candidate) = download_stored(ctx, entry).await? {
            return Ok(Supply::Stored(Box::new(candidate)));
        }
        found_rock = Some(find_rock(entry, current, &rocks.servers.rocks_servers).await?);
    }

    let mut reference = build_reference(entry, found_rock.as_ref())?;
    if let Reference::Rock(wanted) = &mut reference
        && let Some(installed) = installed_rock
        && is_satisfied_by(wanted, installed)
    {
        if may_keep_installed {
            return Ok(Supply::Installed);
        }
        // A new lock records the installed version, not the newest.
        let is_lock_new = rocks.lock.as_ref().is_some_and(|path| !path.exists());
        if is_lock_new && let Some(version) = RockVersion::parse(&installed.version) {
            *wanted = Requirement::exactly(&wanted.full_name(), version);
        }
    }
    Ok(Supply::Source {
        reference,
        found_rock,
    })
}

/// Ignores errors: a release that the members have lost must not prevent its upgrade.
async fn download_current(ctx: &CommandContext, current: Option<&PluginView>) -> Option<Package> {
    let view = current?;
    release::download(&ctx.client, &view.digest, &view.version)
        .await
        .ok()
}

/// Several files may list a plugin, if they agree.
fn deduplicate(entries: &[PluginRequirement]) -> Result<Vec<&PluginRequirement>, Fault> {
    let mut first_by_name: BTreeMap<&str, &PluginRequirement> = BTreeMap::new();
    let mut distinct = Vec::new();
    for entry in entries {
        let Some(other) = first_by_name.insert(&entry.name, entry) else {
            distinct.push(entry);
            continue;
        };
        if (&other.version, &other.source) != (&entry.version, &entry.source) {
            let message = format!(
                "{}: {} differs from its entry at {}",
                entry.place, entry.name, other.place
            );
            return Err(Fault::new(Code::PLUGIN_TWICE, message).hint("list it once"));
        }
    }
    Ok(distinct)
}

async fn download_stored(
    ctx: &CommandContext,
    entry: &PluginRequirement,
) -> Outcome<Option<Candidate>> {
    let Some(version) = &entry.version else {
        return Ok(None);
    };
    let Some(stored) = catalogue::find_version(ctx, &entry.name, version).await else {
        return Ok(None);
    };
    let package = release::download(&ctx.client, &stored.digest, version).await?;
    Ok(Some(Candidate {
        loaded: package.into(),
        signature: String::new(),
    }))
}

fn is_satisfied_by(wanted: &Requirement, origin: &RockOrigin) -> bool {
    wanted.matches_name(&origin.rock)
        && RockVersion::parse(&origin.version).is_some_and(|version| wanted.matches(&version))
}

/// Without a rocks server, packing leaves out the libraries that the installed release has. That is
/// no change of the sources.
fn has_same_content(package: &Package, current: &PluginView) -> bool {
    let lacks_libraries = package.libraries.is_empty() && !current.libraries.is_empty();
    if !lacks_libraries || package.version != current.version {
        return package.digest().to_string() == current.digest;
    }
    // The digests cover the libraries too, so compare file by file.
    let installed: BTreeSet<_> = current
        .files
        .iter()
        .chain(&current.modules)
        .map(|file| (&file.path, file.sha256.clone()))
        .collect();
    package.files.len() == current.files.len()
        && package
            .files
            .iter()
            .chain(&package.extras)
            .all(|file| installed.contains(&(&file.entry.path, file.entry.sha256.to_string())))
}

/// Whether a release has the version that the entry asks for, if it asks for one. An entry with
/// `1.0` accepts every revision of the rock, such as `1.0-2`.
fn has_version(entry: &PluginRequirement, version: &str, origin: Option<&RockOrigin>) -> bool {
    let Some(wanted_version) = &entry.version else {
        return true;
    };
    if wanted_version == version {
        return true;
    }
    let rock_version = origin.and_then(|origin| RockVersion::parse(&origin.version));
    match (rock_version, RockVersion::parse(wanted_version)) {
        (Some(rock_version), Some(wanted_version)) => rock_version.equals(&wanted_version),
        _ => false,
    }
}

fn check_version(entry: &PluginRequirement, package: &Package) -> Result<(), Fault> {
    let found = &package.version;
    if has_version(entry, found, package.origin.as_ref()) {
        return Ok(());
    }
    let version = entry.version.as_deref().unwrap_or_default();
    let message = format!(
        "{}: the source of {} has version {found}, not {version}",
        entry.place, entry.name
    );
    Err(
        Fault::new(Code::CONFIG_PLUGIN_VERSION, message).hint(format!(
            "write `version: {found}` there, or correct the source"
        )),
    )
}
