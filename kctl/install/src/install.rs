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
use kctl_client::client::{Api as _, ArtifactApi, PluginApi};
use kctl_client::options::FlowArgs;
use kctl_client::output::show_detail;
use kctl_client::query::group_plugins;
use kctl_client::request::group_name;
use kctl_client::{CliError, CommandContext, Outcome};
use kctl_package::Package;
use kctl_package::upload::messages;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::FileEntry;
use kctl_protocol::fault::Fault;
use kctl_protocol::level::Level;
use kctl_protocol::plural;
use kctl_protocol::proto::v1::upload_message::Part;
use kctl_protocol::proto::v1::{
    BatchAccepted, DeclaredFiles, DeclaredMigration, DeclaredMigrations, FileView,
    InstallBatchRequest, InstallRequest, OperationAccepted, UploadMessage,
};
use kctl_source::Request;

use crate::args::InstallArgs;
use crate::check::{CheckedPlugin, check};
use crate::konnect::{adapt_answer, around_install};
use crate::operation::finish;
use crate::options::{self, InstallOptions};
use crate::resolve::{ResolvedPlugin, resolve};
use crate::source::{Destination, NewLock};
use crate::summary::Wording;
use crate::{batch, rehearse, reproduce};

/// The leader's answer. Several plugins start as a batch, so that every node reloads once.
#[derive(Debug)]
pub enum Accepted {
    One(Box<OperationAccepted>),
    Batch(BatchAccepted),
}

impl Accepted {
    /// The answer that a request for `plugins` would have got. A step of a change lists only the
    /// plugins that needed an operation.
    pub fn of_step(plugins: &[CheckedPlugin], started: &[OperationAccepted]) -> Self {
        let (mut accepted, names) = batch::collect_started(started.to_vec());
        accepted.operations.clear();
        for plugin in plugins {
            let position = names
                .iter()
                .position(|name| name == plugin.package.plugin.as_str());
            accepted.operations.push(
                position
                    .map(|index| started[index].clone())
                    .unwrap_or_default(),
            );
        }
        match &accepted.operations[..] {
            [answer] => Self::One(Box::new(answer.clone())),
            _ => Self::Batch(accepted),
        }
    }

    /// One answer for each plugin.
    pub fn into_answers(self) -> Vec<OperationAccepted> {
        match self {
            Self::One(accepted) => vec![*accepted],
            Self::Batch(batch) => batch.operations,
        }
    }
}

pub async fn run(ctx: &CommandContext, args: InstallArgs, sources: Request) -> Outcome {
    let (plugins, options) = resolve_args(ctx, &args, sources).await?;
    roll_out(ctx, plugins, &options).await
}

/// Checks the options of the command line, and runs [`resolve`].
pub async fn resolve_args(
    ctx: &CommandContext,
    args: &InstallArgs,
    sources: Request,
) -> Outcome<(Vec<ResolvedPlugin>, InstallOptions)> {
    let mut options = InstallOptions::of(ctx, args).await?;
    options.allow_shadow.clone_from(&args.kept.shadow);
    let destination = Destination {
        cluster: Some((ctx, group_name(&options.request.group))),
        kong: args.linter.kong,
        may_ask: !args.flow.yes,
    };
    let plugins = resolve(sources, &destination, options::single_plugin_option(args)).await?;
    ensure_native_is_allowed(args, &plugins)?;
    Ok((plugins, options))
}

/// All plugins of an upgrade are packed with the same options, but the permission that one of them
/// keeps must not pass to the others.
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

/// Runs the steps after [`resolve`], and writes the lock file.
pub(crate) async fn roll_out(
    ctx: &CommandContext,
    mut plugins: Vec<ResolvedPlugin>,
    options: &InstallOptions,
) -> Outcome {
    // The lock file (`--lock`) lists the rocks of the whole command. One of the plugins carries it.
    let lock = plugins.iter_mut().find_map(|plugin| plugin.lock.take());
    let plugins = check(ctx, plugins, options).await?;
    roll_out_checked(ctx, &plugins, lock, options).await
}

/// Runs the steps after [`check`], and writes the lock file.
pub async fn roll_out_checked(
    ctx: &CommandContext,
    plugins: &[CheckedPlugin],
    lock: Option<NewLock>,
    options: &InstallOptions,
) -> Outcome {
    if options.request.rehearse {
        // `--rehearse` is a dry run in which one node tests the releases, and writes no lock file.
        return rehearse::run(ctx, plugins.to_vec(), options).await;
    }
    let work = Box::pin(change_nodes(ctx, plugins, lock, options));
    around_install(ctx, plugins, options, work).await
}

async fn change_nodes(
    ctx: &CommandContext,
    plugins: &[CheckedPlugin],
    lock: Option<NewLock>,
    options: &InstallOptions,
) -> Outcome {
    let dry_run = options.flow.dry_run;
    if dry_run {
        let plan = start(ctx, plugins, options, dry_run).await?;
        return follow(ctx, plan, plugins, options).await;
    }
    if let Some(lock) = &lock {
        lock.ensure_writable()?;
    }
    let accepted = upload_and_start(ctx, plugins, options).await?;
    let outcome = follow(ctx, accepted, plugins, options).await;
    if let Some(lock) = lock
        && should_save_lock(ctx, &outcome, &options.request.group, plugins).await
    {
        lock.save()?;
    }
    outcome
}

pub async fn upload_and_start(
    ctx: &CommandContext,
    plugins: &[CheckedPlugin],
    options: &InstallOptions,
) -> Result<Accepted, Fault> {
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
    outcome: &Outcome,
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
    // Members below this feature level are too old to store such a plugin.
    ctx.client
        .require_level(Level::FOUR, "a plugin in Go")
        .await?;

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

/// Uploads the artifacts, which binds each version to its files.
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
/// kctl's own check before the real request.
pub async fn start(
    ctx: &CommandContext,
    plugins: &[CheckedPlugin],
    options: &InstallOptions,
    dry_run: bool,
) -> Result<Accepted, Fault> {
    // kctl's own check needs another request id, because the leader recognises retries by that id.
    let is_check = dry_run && !options.flow.dry_run;
    let request_id = if is_check {
        uuid::Uuid::now_v7().to_string()
    } else {
        options.request.request_id.clone()
    };
    let request = |plugin: &CheckedPlugin| build_request(plugin, options, &request_id, dry_run);
    if let [plugin] = plugins {
        return Ok(Accepted::One(Box::new(
            ctx.client
                .unary(PluginApi::install, request(plugin))
                .await?,
        )));
    }

    let batch = InstallBatchRequest {
        request_id: request_id.clone(),
        installs: plugins.iter().map(request).collect(),
        dry_run,
        rehearse: options.request.rehearse,
    };
    Ok(Accepted::Batch(
        ctx.client.unary(PluginApi::install_batch, batch).await?,
    ))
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
        migrations: dry_run.then(|| declare_migrations(plugin)),
        contents: dry_run.then(|| declare_files(package)),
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
fn declare_files(package: &Package) -> DeclaredFiles {
    let declare = |entry: &FileEntry| FileView {
        path: entry.path.clone(),
        sha256: entry.sha256.to_string(),
        size: entry.size,
    };
    DeclaredFiles {
        files: package
            .files
            .iter()
            .map(|file| declare(&file.entry))
            .collect(),
        modules: package
            .extras
            .iter()
            .map(|file| declare(&file.entry))
            .collect(),
    }
}

/// Describes the migrations for a dry run, which uploads no artifact to read them from.
fn declare_migrations(plugin: &CheckedPlugin) -> DeclaredMigrations {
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
    Ok(start(ctx, plugins, options, dry_run).await?.into_answers())
}

/// Like [`follow`], for answers that all have an operation.
pub async fn follow_started(
    ctx: &CommandContext,
    mut answers: Vec<OperationAccepted>,
    flow: &FlowArgs,
) -> Outcome {
    answers.iter_mut().for_each(adapt_answer);
    let (accepted, names) = batch::collect_started(answers);
    if let ([answer], [name]) = (&accepted.operations[..], &names[..]) {
        return finish_one(ctx, answer.clone(), flow, name, name).await;
    }
    finish_batch(ctx, accepted, flow, &names).await
}

async fn finish_one(
    ctx: &CommandContext,
    accepted: OperationAccepted,
    flow: &FlowArgs,
    name: &str,
    release: &str,
) -> Outcome {
    let resource = format!("plugin/{name}");
    let outcome = finish(
        ctx,
        accepted.clone(),
        flow,
        &resource,
        Wording::of_install(release),
    )
    .await;
    reproduce::advise_on_outcome(ctx, &[accepted], &outcome).await;
    outcome
}

async fn finish_batch(
    ctx: &CommandContext,
    mut accepted: BatchAccepted,
    flow: &FlowArgs,
    names: &[String],
) -> Outcome {
    accepted.operations.iter_mut().for_each(adapt_answer);
    let started = accepted.operations.clone();
    let outcome = batch::finish(ctx, accepted, flow, names, Wording::default()).await;
    reproduce::advise_on_outcome(ctx, &started, &outcome).await;
    outcome
}

pub async fn follow(
    ctx: &CommandContext,
    accepted: Accepted,
    plugins: &[CheckedPlugin],
    options: &InstallOptions,
) -> Outcome {
    let flow = &options.flow;
    let names: Vec<String> = plugins
        .iter()
        .map(|plugin| plugin.package.plugin.to_string())
        .collect();
    match accepted {
        Accepted::Batch(accepted) => finish_batch(ctx, accepted, flow, &names).await,
        Accepted::One(mut accepted) => {
            adapt_answer(&mut accepted);
            let name = &names[0];
            let package = &plugins[0].package;
            let is_already_installed = accepted.operation.is_none();
            let release = if is_already_installed {
                describe_unchanged(ctx, package, group_name(&options.request.group)).await
            } else {
                format!("{name} {}", package.version)
            };
            finish_one(ctx, *accepted, flow, name, &release).await
        }
    }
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
