//! Compares the plugins that decK files list with those of the group, for `kctl diff` and `apply`.
//!
//! ```text
//! _kctl:
//!   plugins:
//!   - {name: rate-guard, source: ./rate-guard}
//!   - {name: oidc, version: 2.1.0, source: kong-oidc}
//! ```
//!
//! For each entry, [`location`] decides where its release comes from. [`sources`] then puts as many
//! as it can into one request, so that they share libraries. Each package that differs from the
//! installed one is an install.

mod location;
mod matching;
mod sources;

use std::collections::{BTreeMap, BTreeSet};

use kctl_client::options::FlowArgs;
use kctl_client::query::group_plugins;
use kctl_client::request::{build_policy, group_name, new_request_id};
use kctl_client::{CliError, CommandContext, CommandOutcome, release};
use kctl_install::check::{CheckedPlugin, PackedPlugin, check_for_group, prepare};
use kctl_install::go_server::inherit_options;
use kctl_install::konnect;
use kctl_install::libraries::drop_unwanted_loaders;
use kctl_install::options::InstallOptions;
use kctl_install::resolve::{ResolvedPlugin, resolve};
use kctl_install::source::args::RocksArgs;
use kctl_install::source::{InstallDestination, NewLock};
use kctl_kong_config::deck::PluginRequirement;
use kctl_konnect::plan::{KonnectGoal, KonnectPlan};
use kctl_konnect::session::KonnectSession;
use kctl_package::Package;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::operation_label::OperationLabel;
use kctl_protocol::proto::v1::PluginView;
use kctl_source::find_installed;

use crate::args::FilePluginsArgs;
use crate::files::MergedDeckFiles;
use location::{ReleaseLocation, locate_release};
use matching::{check_version, has_same_content, has_version};
use sources::{SourceRequest, SourceRequests, find_entry};

/// What has to change so that the group has the plugins of the files.
#[derive(Debug)]
pub struct PluginChanges {
    /// The group's plugins now.
    pub installed: Vec<PluginView>,
    /// The names of the plugins that the files list.
    pub listed: BTreeSet<String>,
    pub installs: Vec<CheckedPlugin>,
    pub removals: Vec<String>,
    pub warnings: Vec<String>,
    /// The new content of the `--lock` file, which records the exact rocks.
    pub lock: Option<NewLock>,
    pub options: InstallOptions,
}

impl PluginChanges {
    /// Reads the group's plugins, and plans no change yet.
    pub async fn none(
        ctx: &CommandContext,
        files: &MergedDeckFiles,
        args: &FilePluginsArgs,
        flow: &FlowArgs,
    ) -> CommandOutcome<Self> {
        let group = group_name(&files.request.group);
        // These options are for the installs. The caller handles the dry run and the confirmation,
        // and keeps the request id and `--detach` for the whole change.
        let flow = FlowArgs {
            request_id: None,
            detach: false,
            dry_run: false,
            yes: true,
            ..flow.clone()
        };
        let mut options = InstallOptions::for_group(group, flow)?;
        options.lint = args.linter.clone();
        options.request.policy = Some(build_policy(&args.rollout));
        options.request.force_config = args.force_config;
        options.request.force_migrations = args.force_migrations;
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

    /// Packs the sources and lints the changed plugins. Also records in `files` which installed
    /// plugins they do not list.
    ///
    /// # Errors
    /// Those of packing and of the linter; `CONFIG_PLUGIN_VERSION`, `PLUGIN_TWICE`.
    pub async fn find(
        ctx: &CommandContext,
        files: &mut MergedDeckFiles,
        args: &FilePluginsArgs,
        flow: &FlowArgs,
    ) -> CommandOutcome<Self> {
        if args.prune_plugins && !files.lists_plugins {
            return Err(CliError::usage(
                Code::TARGET_REQUIRED,
                "--prune-plugins needs `_kctl.plugins`, which none of the files has",
                "add the file that lists the plugins; to keep none, write `_kctl: {plugins: []}`",
            ));
        }
        let mut changes = Self::none(ctx, files, args, flow).await?;

        let candidates = changes
            .collect_new_releases(ctx, &files.plugins, &args.rocks)
            .await?;
        if !candidates.is_empty() {
            changes.installs = check_for_group(ctx, candidates, &changes.options).await?;
        }

        changes.warn_of_operations();
        // `--prune` deletes only configurations, so its report names the plugins that it leaves.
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

    /// The digest that each listed plugin has after the installs.
    pub fn list_wanted_digests(&self) -> BTreeMap<String, String> {
        let mut digests: BTreeMap<_, _> = self
            .installed
            .iter()
            .filter(|view| self.listed.contains(&view.name))
            .map(|view| (view.name.clone(), view.digest.clone()))
            .collect();
        for CheckedPlugin { package, .. } in &self.installs {
            digests.insert(package.plugin.to_string(), package.digest().to_string());
        }
        digests
    }

    /// The options with a new request id. The leader treats a request with a used id as a retry.
    pub fn fresh_options(&self) -> InstallOptions {
        let mut options = self.options.clone();
        options.request.request_id = new_request_id();
        options
    }

    /// Plans the updates of the plugins' schemas in Konnect, if that is the group's control plane.
    /// `listed` names all plugins of the files; `self.listed` is empty for a saved plan.
    pub async fn plan_konnect<'a>(
        &self,
        ctx: &'a CommandContext,
        listed: impl IntoIterator<Item = &String>,
        flow: &'a FlowArgs,
    ) -> CommandOutcome<KonnectPlan<'a>> {
        let Some(session) = KonnectSession::open(ctx, &self.options.request.group, flow).await?
        else {
            return Ok(KonnectPlan::default());
        };
        // The goal of an install or a removal replaces the default, which is to keep the release.
        let mut goals = konnect::list_installed(listed);
        goals.extend(konnect::list_releases(&self.installs));
        for plugin in &self.removals {
            goals.insert(plugin.clone(), KonnectGoal::Absent);
        }
        KonnectPlan::make(session, goals, konnect::read_checks(&self.options)).await
    }

    /// Returns the releases of `entries` that the group does not run yet. Also fills in `listed`.
    async fn collect_new_releases(
        &mut self,
        ctx: &CommandContext,
        entries: &[PluginRequirement],
        rocks: &RocksArgs,
    ) -> CommandOutcome<Vec<PackedPlugin>> {
        let mut requests = SourceRequests::default();
        let mut candidates = Vec::new();
        for entry in deduplicate(entries)? {
            let current = find_installed(&self.installed, &entry.name).cloned();
            // If the plugin is installed, list it under the name that the group uses for it.
            let name = current.as_ref().map_or(&entry.name, |plugin| &plugin.name);
            self.listed.insert(name.clone());
            match locate_release(ctx, entry, current.as_ref(), rocks).await? {
                ReleaseLocation::Installed => {}
                ReleaseLocation::Stored(candidate) => candidates.push(*candidate),
                ReleaseLocation::Source {
                    reference,
                    found_rock,
                } => {
                    let current_package = download_current(ctx, current.as_ref()).await;
                    self.keep_permission_to_shadow(current_package.as_ref());
                    let sources = requests.assign(
                        &reference,
                        current_package.as_ref(),
                        rocks.clone().options(),
                    )?;
                    sources.add(entry, reference, current_package.as_ref());
                    // For an entry without a source, a rock was looked up by name. An upgrade must
                    // come from the server on which that rock was found.
                    let is_upgrade = current.is_some();
                    if is_upgrade && let Some(origin) = found_rock {
                        sources.request.add_origin(origin);
                    }
                }
            }
        }

        let mut changed = Vec::new();
        for sources in requests.all {
            changed.extend(self.pack_changed(ctx, sources).await?);
        }
        candidates.extend(prepare(ctx, changed, &self.options).await?);
        Ok(candidates)
    }

    /// If the installed release replaces modules of Kong, its upgrade may do so too.
    fn keep_permission_to_shadow(&mut self, installed: Option<&Package>) {
        if let Some(package) = installed
            && release::has_shadows(package)
        {
            self.options.allow_shadow.insert(package.plugin.to_string());
        }
    }

    /// Packs the plugins of a request, and returns those that differ from the installed ones.
    async fn pack_changed(
        &mut self,
        ctx: &CommandContext,
        sources: SourceRequest<'_>,
    ) -> CommandOutcome<Vec<ResolvedPlugin>> {
        let destination = InstallDestination {
            cluster: Some((ctx, &self.options.request.group)),
            kong: self.options.lint.kong,
            may_ask: false,
        };
        let mut changed = Vec::new();
        // This command has no option that is limited to one plugin, such as `--name`.
        let single_plugin_option = None;
        let (plugins, lock) = resolve(sources.request, &destination, single_plugin_option).await?;
        match (&mut self.lock, lock) {
            (Some(earlier), Some(lock)) => earlier.merge(lock),
            (None, lock) => self.lock = lock,
            (Some(_), None) => {}
        }
        for mut plugin in plugins {
            plugin.loaded.package = self.adapt_to_group(ctx, plugin.loaded.package).await?;

            let package = &plugin.loaded.package;
            // The entry may have the name of a rock, whose plugin is called otherwise.
            self.listed.insert(package.plugin.to_string());
            if self.needs_install(find_entry(&sources.entries, package), package)? {
                changed.push(plugin);
            }
        }
        Ok(changed)
    }

    /// Adjusts the package as an install into this group would: the files that kctl adds to load C
    /// libraries, and the options of a Go plugin's server. Only then can its digest be compared.
    async fn adapt_to_group(
        &self,
        ctx: &CommandContext,
        package: Package,
    ) -> Result<Package, Fault> {
        let package = drop_unwanted_loaders(ctx, package, &self.options.request).await?;
        match self.find_current(package.plugin.as_str()) {
            Some(current) => inherit_options(ctx, package, current).await,
            None => Ok(package),
        }
    }

    /// Whether the group lacks the files of `package`. Fails if the entry names a wrong version.
    fn needs_install(
        &mut self,
        entry: &PluginRequirement,
        package: &Package,
    ) -> CommandOutcome<bool> {
        let installed_with_same_files = self
            .find_current(package.plugin.as_str())
            .filter(|current| has_same_content(package, current));
        let Some(current) = installed_with_same_files else {
            check_version(entry, package)?;
            return Ok(true);
        };

        // The group has these files. If the entry names another version than the installed one, it
        // must be that of the package. Then only warn: a new number is no reason for a rollout.
        if !has_version(entry, &current.version, current.origin.as_ref()) {
            check_version(entry, package)?;
            let warning = format!(
                "{} {} has the same files as the installed {}, which stays",
                package.plugin, package.version, current.version
            );
            self.warnings.push(warning);
        }
        Ok(false)
    }

    fn warn_of_operations(&mut self) {
        for PluginView {
            name,
            group,
            operation,
            ..
        } in &self.installed
        {
            if !operation.is_empty() && self.listed.contains(name) {
                let status = OperationLabel::of_plugin(name, group).suggest("status");
                self.warnings.push(format!(
                    "an operation is still changing {name}, so the nodes may not run what the \
                     files say: {status}"
                ));
            }
        }
    }

    /// Handles each installed plugin that the files do not list. If they configure it, it stays.
    /// Otherwise `--prune-plugins` removes it, and without that option the report only names it.
    fn decide_on_unlisted(&mut self, files: &mut MergedDeckFiles, prune_plugins: bool) {
        let configured = files.list_configured_plugins();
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
            } else if prune_plugins {
                self.removals.push(name.clone());
            } else {
                files.unlisted.push(name.clone());
            }
        }
    }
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
    let mut latest_by_name: BTreeMap<&str, &PluginRequirement> = BTreeMap::new();
    let mut distinct = Vec::new();
    for entry in entries {
        let Some(other) = latest_by_name.insert(&entry.name, entry) else {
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
