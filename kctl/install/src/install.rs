//! `kctl plugin install`, as steps that `kctl apply` uses too. Each runs once, for all plugins of
//! the command:
//!
//! 1. [`resolve`] downloads the sources, resolves their dependencies and packs them.
//! 2. [`check`] looks at signatures, lints, and compares with the installed plugins.
//! 3. [`upload`] stores the artifacts on the members.
//! 4. [`start`] asks the leader for the operations.
//! 5. [`follow`] shows them until they end.
//!
//! The first two change nothing, so a plugin that fails there leaves no trace of the others in the
//! cluster.

use bytes::Bytes;
use kctl_client::client::{ArtifactApi, PluginApi, ServiceClient as _};
use kctl_client::options::FlowArgs;
use kctl_client::output::show_detail;
use kctl_client::query::group_plugins;
use kctl_client::request::{group_name, new_request_id};
use kctl_client::{CliError, CommandContext, CommandOutcome};
use kctl_package::upload::messages;
use kctl_package::{Package, PackagedFile};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::plural;
use kctl_protocol::proto::v1::upload_message::Part;
use kctl_protocol::proto::v1::{
    BatchAccepted, DeclaredFiles, DeclaredMigration, DeclaredMigrations, FileView,
    InstallBatchRequest, InstallRequest, OperationAccepted, UploadMessage,
};
use kctl_source::FetchRequest;

use crate::args::InstallArgs;
use crate::check::{self, CheckedPlugin};
use crate::konnect::{adapt_for_konnect, around_install};
use crate::operation::finish;
use crate::options::{InstallOptions, single_plugin_option};
use crate::resolve::{ResolvedPlugin, resolve};
use crate::source::{InstallDestination, NewLock};
use crate::summary::Wording;
use crate::{batch, rehearse, reproduce};

/// An install whose plugins have passed their checks.
#[derive(Debug)]
pub struct CheckedInstall {
    pub plugins: Vec<CheckedPlugin>,
    pub options: InstallOptions,
    pub lock: Option<NewLock>,
}

pub async fn run(
    ctx: &CommandContext,
    args: &InstallArgs,
    sources: FetchRequest,
) -> CommandOutcome {
    let install = CheckedInstall::prepare(ctx, args, sources).await?;
    install.roll_out(ctx).await
}

impl CheckedInstall {
    /// Runs the steps that change nothing.
    pub async fn prepare(
        ctx: &CommandContext,
        args: &InstallArgs,
        sources: FetchRequest,
    ) -> CommandOutcome<Self> {
        let options = InstallOptions::of(args)?;
        let destination = InstallDestination {
            cluster: Some((ctx, group_name(&options.request.group))),
            kong: args.linter.kong,
            may_ask: !args.flow.yes,
        };
        let (plugins, lock) = resolve(sources, &destination, single_plugin_option(args)).await?;
        ensure_native_is_allowed(args, &plugins)?;
        // Checks that need no cluster come first, so that their errors do not wait for a leader.
        let candidates = check::prepare(ctx, plugins, &options).await?;
        let plugins = check::check_for_group(ctx, candidates, &options).await?;
        Ok(Self {
            plugins,
            options,
            lock,
        })
    }

    /// Runs the remaining steps, and writes the lock file.
    pub async fn roll_out(&self, ctx: &CommandContext) -> CommandOutcome {
        let Self {
            plugins, options, ..
        } = self;
        if options.request.rehearse {
            // `--rehearse` is a dry run in which one node tests the releases, and writes no lock
            // file.
            return rehearse::run(ctx, plugins.clone(), options).await;
        }
        around_install(ctx, plugins, options, Box::pin(self.change_nodes(ctx))).await
    }

    async fn change_nodes(&self, ctx: &CommandContext) -> CommandOutcome {
        let Self {
            plugins, options, ..
        } = self;
        let dry_run = options.flow.dry_run;
        if dry_run {
            let plan = start(ctx, plugins, options, dry_run).await?;
            return follow(ctx, plan, plugins, options).await;
        }

        if let Some(lock) = &self.lock {
            lock.ensure_writable()?;
        }
        let accepted = upload_and_start(ctx, plugins, options).await?;
        let outcome = follow(ctx, accepted, plugins, options).await;
        if let Some(lock) = &self.lock
            && should_save_lock(ctx, &outcome, &options.request.group, plugins).await
        {
            lock.save()?;
        }
        outcome
    }
}

/// An upgrade keeps `--allow-native` for the plugins in `kept.native`, whose installed releases had
/// compiled libraries. Packing then allows them for all plugins, so this rejects the others.
fn ensure_native_is_allowed(args: &InstallArgs, plugins: &[ResolvedPlugin]) -> Result<(), Fault> {
    if args.source.allow_native || args.kept.native.is_empty() {
        return Ok(());
    }
    for package in plugins.iter().map(|plugin| &plugin.loaded.package) {
        let name = package.plugin.as_str();
        if package.has_native_library() && !args.kept.native.contains(name) {
            let message = format!("{name} has a compiled library, and had none before");
            return Err(Fault::new(Code::NATIVE_NOT_ALLOWED, message)
                .hint("to pack it, add --allow-native"));
        }
    }
    Ok(())
}

async fn upload_and_start(
    ctx: &CommandContext,
    plugins: &[CheckedPlugin],
    options: &InstallOptions,
) -> Result<BatchAccepted, Fault> {
    check_go_plugins(ctx, plugins, options).await?;
    upload(ctx, plugins).await?;
    let dry_run = false;
    match start(ctx, plugins, options, dry_run).await {
        // The cluster has pruned the artifact since its upload, so upload it again.
        Err(fault) if fault.code == Code::ARTIFACT_NOT_FOUND => {
            upload(ctx, plugins).await?;
            start(ctx, plugins, options, dry_run).await
        }
        accepted => accepted,
    }
}

/// The lock file is written only if the group has these releases, or may still get them.
async fn should_save_lock(
    ctx: &CommandContext,
    outcome: &CommandOutcome,
    group: &str,
    plugins: &[CheckedPlugin],
) -> bool {
    match outcome {
        Ok(()) => true,
        // A partial success ends with this error too, so ask the group what it has.
        Err(CliError::OperationFailed) => group_has_releases(ctx, group, plugins).await,
        // After any other error, such as a timeout, the operation may still succeed.
        Err(_) => true,
    }
}

/// Checks with a dry run that each Go plugin is built for the architectures of all nodes. This
/// comes before the upload, because no executable can be added to an uploaded version.
pub async fn check_go_plugins(
    ctx: &CommandContext,
    plugins: &[CheckedPlugin],
    options: &InstallOptions,
) -> Result<(), Fault> {
    if plugins
        .iter()
        .all(|plugin| plugin.package.runtime().is_lua())
    {
        return Ok(());
    }
    let dry_run = true;
    match start(ctx, plugins, options, dry_run).await {
        Err(fault) if fault.code == Code::ARCHITECTURE_MISSING => Err(fault),
        // The real request reports any other error.
        _ => Ok(()),
    }
}

/// Whether the group is known to have these releases.
async fn group_has_releases(ctx: &CommandContext, group: &str, plugins: &[CheckedPlugin]) -> bool {
    let installed = group_plugins(ctx, group_name(group))
        .await
        .unwrap_or_default();
    plugins.iter().all(|plugin| {
        installed
            .iter()
            .any(|view| view.digest == plugin.package.digest().to_string())
    })
}

/// Uploads the artifacts. From then on, the cluster accepts no other files for these versions.
pub async fn upload(ctx: &CommandContext, plugins: &[CheckedPlugin]) -> Result<(), Fault> {
    let provisional = false;
    for plugin in plugins {
        let copies = plural::count(send_artifact(ctx, plugin, provisional).await?, "copy");
        show_detail(&format!("✔ uploaded   {}: {copies}", plugin.package.plugin));
    }
    Ok(())
}

/// Uploads the artifacts for a rehearsal. Corrected files may later take the same versions.
pub async fn upload_provisionally(
    ctx: &CommandContext,
    plugins: &[CheckedPlugin],
) -> Result<(), Fault> {
    let provisional = true;
    for plugin in plugins {
        send_artifact(ctx, plugin, provisional).await?;
    }
    Ok(())
}

/// Returns the number of members that have stored the artifact.
async fn send_artifact(
    ctx: &CommandContext,
    plugin: &CheckedPlugin,
    provisional: bool,
) -> Result<u32, Fault> {
    let CheckedPlugin { package, signature } = plugin;
    let artifact = Bytes::from(package.to_artifact());
    let response = ctx.client.call(|channel| {
        let parts = messages(package, &artifact, signature)
            .map(move |message| set_provisional(message, provisional));
        let stream = tokio_stream::iter(parts);
        async move {
            Ok(ArtifactApi::over(channel)
                .upload(stream)
                .await?
                .into_inner())
        }
    });
    Ok(response.await?.copies)
}

/// An upload is a header followed by chunks of the artifact. Only the header has the flag.
fn set_provisional(mut message: UploadMessage, provisional: bool) -> UploadMessage {
    if let Some(Part::Header(header)) = &mut message.part {
        header.provisional = provisional;
    }
    message
}

/// Sends the install request to the leader. `dry_run` is either the user's `--dry-run`, or set for
/// kctl's own check before the real request. Several plugins start as a batch, so that every node
/// reloads once.
pub async fn start(
    ctx: &CommandContext,
    plugins: &[CheckedPlugin],
    options: &InstallOptions,
    dry_run: bool,
) -> Result<BatchAccepted, Fault> {
    // kctl's own check needs another request id, because the leader recognises retries by that id.
    let is_check = dry_run && !options.flow.dry_run;
    let request_id = if is_check {
        new_request_id()
    } else {
        options.request.request_id.clone()
    };
    let request = |plugin: &CheckedPlugin| build_request(plugin, options, &request_id, dry_run);
    if let [plugin] = plugins {
        let answer = ctx
            .client
            .unary(PluginApi::install, request(plugin))
            .await?;
        return Ok(BatchAccepted {
            batch: String::new(),
            operations: vec![answer],
        });
    }

    let batch = InstallBatchRequest {
        request_id: request_id.clone(),
        installs: plugins.iter().map(request).collect(),
        dry_run,
        rehearse: options.request.rehearse,
    };
    ctx.client.unary(PluginApi::install_batch, batch).await
}

/// The installs of one step of a change. The leader gives them their request id.
pub fn build_step(plugins: &[CheckedPlugin], options: &InstallOptions) -> Vec<InstallRequest> {
    let no_request_id = "";
    let dry_run = false;
    plugins
        .iter()
        .map(|plugin| build_request(plugin, options, no_request_id, dry_run))
        .collect()
}

fn build_request(
    plugin: &CheckedPlugin,
    options: &InstallOptions,
    request_id: &str,
    dry_run: bool,
) -> InstallRequest {
    let CheckedPlugin { package, signature } = plugin;
    InstallRequest {
        plugin: package.plugin.to_string(),
        digest: package.digest().to_string(),
        version: package.version.clone(),
        signature: signature.clone(),
        set_nginx: options.sets_nginx(package.plugin.as_str()),
        allow_shadow: options.allows_shadow(package.plugin.as_str()),
        drop_values: options.drop_values.contains(package.plugin.as_str()),
        migrations: dry_run.then(|| list_migrations(plugin)),
        contents: dry_run.then(|| list_files(package)),
        // The leader reads the architectures from the uploaded artifact, which a dry run lacks.
        architectures: if dry_run {
            package
                .architectures()
                .into_iter()
                .map(Into::into)
                .collect()
        } else {
            Vec::new()
        },
        request_id: request_id.to_owned(),
        dry_run,
        ..options.request.clone()
    }
}

/// Lists the files for a dry run, so that the leader checks them as it would after the upload.
fn list_files(package: &Package) -> DeclaredFiles {
    DeclaredFiles {
        files: package.files.iter().map(describe_file).collect(),
        modules: package.extras.iter().map(describe_file).collect(),
    }
}

fn describe_file(PackagedFile { entry, .. }: &PackagedFile) -> FileView {
    FileView {
        path: entry.path.clone(),
        sha256: entry.sha256.to_string(),
        size: entry.size,
    }
}

/// Describes the migrations for a dry run, which uploads no artifact to read them from.
fn list_migrations(plugin: &CheckedPlugin) -> DeclaredMigrations {
    let migrations = plugin.package.migrations().into_iter();
    let declared = migrations.map(|migration| DeclaredMigration {
        name: migration.name,
        content: migration.content.to_string(),
        has_teardown: migration.has_teardown,
    });
    DeclaredMigrations {
        migrations: declared.collect(),
    }
}

/// Returns the leader's answer for each plugin.
pub async fn request_dry_run(
    ctx: &CommandContext,
    plugins: &[CheckedPlugin],
    options: &InstallOptions,
) -> Result<Vec<OperationAccepted>, Fault> {
    let dry_run = true;
    Ok(start(ctx, plugins, options, dry_run).await?.operations)
}

/// Like [`follow`], for a caller without the packages. Each answer must have an operation.
pub async fn follow_started(
    ctx: &CommandContext,
    answers: Vec<OperationAccepted>,
    flow: &FlowArgs,
) -> CommandOutcome {
    let (accepted, names) = batch::collect_started(answers);
    if let ([answer], [name]) = (&accepted.operations[..], &names[..]) {
        return finish_one(ctx, answer.clone(), flow, name, name).await;
    }
    finish_batch(ctx, accepted, flow, &names).await
}

async fn finish_one(
    ctx: &CommandContext,
    mut accepted: OperationAccepted,
    flow: &FlowArgs,
    name: &str,
    release: &str,
) -> CommandOutcome {
    adapt_for_konnect(&mut accepted);
    let resource = format!("plugin/{name}");
    let wording = Wording::of_install(release);
    let outcome = finish(ctx, accepted.clone(), flow, &resource, wording).await;
    reproduce::advise_on_outcome(ctx, &[accepted], &outcome).await;
    outcome
}

async fn finish_batch(
    ctx: &CommandContext,
    mut accepted: BatchAccepted,
    flow: &FlowArgs,
    names: &[String],
) -> CommandOutcome {
    accepted.operations.iter_mut().for_each(adapt_for_konnect);
    let started = accepted.operations.clone();
    let outcome = batch::finish(ctx, accepted, flow, names, Wording::default()).await;
    reproduce::advise_on_outcome(ctx, &started, &outcome).await;
    outcome
}

/// Follows the installs and prints the result. `accepted` has an answer for each of `plugins`; one
/// without an operation means that the release is installed already.
pub async fn follow(
    ctx: &CommandContext,
    mut accepted: BatchAccepted,
    plugins: &[CheckedPlugin],
    options: &InstallOptions,
) -> CommandOutcome {
    let [CheckedPlugin { package, .. }] = plugins else {
        let names = Vec::from_iter(plugins.iter().map(CheckedPlugin::name));
        return finish_batch(ctx, accepted, &options.flow, &names).await;
    };
    let answer = accepted.operations.pop().unwrap_or_default();
    let release = match answer.operation {
        Some(_) => format!("{} {}", package.plugin, package.version),
        None => describe_unchanged(ctx, package, group_name(&options.request.group)).await,
    };
    let name = package.plugin.as_str();
    finish_one(ctx, answer, &options.flow, name, &release).await
}

/// Like [`follow`], for a step of a change. `started` lacks the plugins that needed no operation,
/// so these get an empty answer.
pub async fn follow_step(
    ctx: &CommandContext,
    started: Vec<OperationAccepted>,
    plugins: &[CheckedPlugin],
    options: &InstallOptions,
) -> CommandOutcome {
    let (mut accepted, names) = batch::collect_started(started);
    let started = std::mem::take(&mut accepted.operations);
    for plugin in plugins {
        let position = names.iter().position(|name| *name == plugin.name());
        let answer = position.map(|index| started[index].clone());
        accepted.operations.push(answer.unwrap_or_default());
    }
    follow(ctx, accepted, plugins, options).await
}

/// Names the installed release with the files of `package`. Its version may be another.
async fn describe_unchanged(ctx: &CommandContext, package: &Package, group: &str) -> String {
    let Package {
        plugin, version, ..
    } = package;
    let digest = package.digest().to_string();
    let installed = group_plugins(ctx, group).await.unwrap_or_default();
    match installed
        .iter()
        .find(|view| view.digest == digest && view.version != *version)
    {
        Some(view) => format!("{plugin} {} (the same files as {version})", view.version),
        None => format!("{plugin} {version}"),
    }
}
