//! `kctl plugin install`, as steps that `kctl apply` uses too. Each runs once, for all plugins of the command:
//!
//! 1. [`resolve`] downloads the sources, resolves their dependencies and packs them.
//! 2. [`check`] looks at signatures, lints, and compares with the installed plugins.
//! 3. [`upload`] stores the artifacts on the members.
//! 4. [`start`] asks the leader for the operations.
//! 5. [`follow`] shows them until they end.
//!
//! The first two change nothing, so a plugin that fails there leaves no trace of the others in the cluster.

pub mod check;
mod instances;
pub mod options;
mod resolve;

use bytes::Bytes;
use kctl_package::upload::messages;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use kctl_shared::plural;
use kctl_shared::proto::v1::{
    BatchAccepted, InstallBatchRequest, InstallRequest, OperationAccepted,
};
use kctl_source::Request;

use super::batch;
use super::change::{finish, group_name, is_loaded};
use super::source::{Destination, NewLock};
use crate::cli::{FlowArgs, InstallArgs};
use crate::client::{Api as _, ArtifactApi, PluginApi};
use crate::command_context::CommandContext;
use crate::fail::{CliError, Outcome};
use crate::query::group_plugins;
use check::{CheckedPlugin, check};
pub use check::{no_clash, print_contents};
pub use instances::keep_priority;
pub use options::InstallOptions;
pub use resolve::{ResolvedPlugin, resolve};

/// The leader's answer. Several plugins start as a batch, so that every node reloads once.
pub enum Accepted {
    One(Box<OperationAccepted>),
    Batch(BatchAccepted),
}

pub async fn run(ctx: &CommandContext, args: InstallArgs, sources: Request) -> Outcome {
    let options = InstallOptions::of(ctx, &args).await?;
    let destination = Destination {
        cluster: Some((ctx, group_name(&options.request.group))),
        kong: args.judge.kong,
        may_ask: !args.flow.yes,
    };
    let plugins = resolve(sources, &destination, options::for_one_plugin(&args)).await?;
    roll_out(ctx, plugins, &options).await
}

/// The steps after [`resolve`].
pub async fn roll_out(
    ctx: &CommandContext,
    mut plugins: Vec<ResolvedPlugin>,
    options: &InstallOptions,
) -> Outcome {
    let lock = plugins.iter_mut().find_map(|plugin| plugin.lock.take());
    let plugins = check(ctx, plugins, options).await?;
    if !options.flow.dry_run {
        lock.as_ref().map_or(Ok(()), NewLock::check)?;
        // An upload binds the version to its executables, so a missing architecture must be found before it.
        if plugins
            .iter()
            .any(|plugin| !plugin.package.runtime().is_lua())
        {
            ctx.client
                .require_level(Level::FOUR, "a plugin in Go")
                .await?;
            let lacks_build = |fault: &Fault| fault.code == Code::ARCHITECTURE_MISSING;
            start(ctx, &plugins, options, true)
                .await
                .err()
                .filter(lacks_build)
                .map_or(Ok(()), Err)?;
        }
        upload(ctx, &plugins).await?;
    }
    let accepted = start(ctx, &plugins, options, options.flow.dry_run).await?;
    let outcome = follow(ctx, accepted, &plugins, &options.flow).await;

    // The lock names what the group has, or what an operation still brings. A partial success has this error too.
    let Some(lock) = lock.filter(|_| !options.flow.dry_run) else {
        return outcome;
    };
    if !matches!(outcome, Err(CliError::Operation))
        || has_all(ctx, &options.request.group, &plugins).await
    {
        lock.save()?;
    }
    outcome
}

/// Whether the group is known to have these releases.
async fn has_all(ctx: &CommandContext, group: &str, plugins: &[CheckedPlugin]) -> bool {
    let installed = group_plugins(ctx, group_name(group))
        .await
        .unwrap_or_default();
    plugins.iter().all(|plugin| {
        installed
            .iter()
            .any(|view| view.digest == plugin.package.digest().to_string())
    })
}

pub async fn upload(ctx: &CommandContext, plugins: &[CheckedPlugin]) -> Result<(), Fault> {
    for CheckedPlugin { package, signature } in plugins {
        let artifact = Bytes::from(package.to_artifact());
        let stored = ctx.client.call(|channel| {
            let messages = tokio_stream::iter(messages(package, &artifact, signature));
            async move {
                Ok(ArtifactApi::over(channel)
                    .upload(messages)
                    .await?
                    .into_inner())
            }
        });
        eprintln!(
            "✔ uploaded   {}",
            plural::count(stored.await?.copies, "copy")
        );
    }
    Ok(())
}

pub async fn start(
    ctx: &CommandContext,
    plugins: &[CheckedPlugin],
    options: &InstallOptions,
    dry_run: bool,
) -> Result<Accepted, Fault> {
    // A check before the real request must not look like a retry of it.
    let is_check = dry_run && !options.flow.dry_run;
    let request_id = if is_check {
        uuid::Uuid::now_v7().to_string()
    } else {
        options.request.request_id.clone()
    };
    let request = |CheckedPlugin { package, signature }: &CheckedPlugin| InstallRequest {
        plugin: package.plugin.to_string(),
        digest: package.digest().to_string(),
        version: package.version.clone(),
        signature: signature.clone(),
        set_nginx: options.sets_nginx(package.plugin.as_str()),
        architectures: package
            .architectures()
            .into_iter()
            .filter(|_| dry_run)
            .map(Into::into)
            .collect(),
        request_id: request_id.clone(),
        dry_run,
        ..options.request.clone()
    };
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
    };
    Ok(Accepted::Batch(
        ctx.client.unary(PluginApi::install_batch, batch).await?,
    ))
}

pub async fn follow(
    ctx: &CommandContext,
    accepted: Accepted,
    plugins: &[CheckedPlugin],
    flow: &FlowArgs,
) -> Outcome {
    let names: Vec<String> = plugins
        .iter()
        .map(|plugin| plugin.package.plugin.to_string())
        .collect();
    match accepted {
        Accepted::Batch(accepted) => batch::finish(ctx, accepted, flow, &names, is_loaded).await,
        Accepted::One(accepted) => {
            let name = &names[0];
            let note = accepted.note.clone();
            let release = format!("{name} {}", plugins[0].package.version);
            finish(ctx, *accepted, flow, &format!("plugin/{name}"), |view| {
                is_loaded(&release, view, &note)
            })
            .await
        }
    }
}
