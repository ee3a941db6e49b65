//! `kctl plugin enable`: undoes `kctl plugin disable`, or installs an installed release on more
//! nodes.
//!
//! `disable` is a removal that stops before it deletes the files. So `enable` aborts that removal.

use std::collections::BTreeSet;

use kctl_client::client::{OperationApi, PluginApi};
use kctl_client::options::FlowArgs;
use kctl_client::output::print_started;
use kctl_client::progress::description::describe;
use kctl_client::query::{self, fetch_operation, get_plugin};
use kctl_client::request::choose_request_id;
use kctl_client::{CommandContext, CommandOutcome, progress};
use kctl_install::konnect::{adapt_for_konnect, around_installed};
use kctl_install::operation::{finish, follow_rollback};
use kctl_install::options::build_install_request;
use kctl_install::summary::Wording;
use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::operation::OperationKind;
use kctl_protocol::proto::v1::{InstallRequest, OperationView, PluginView, StepInRequest, Target};

use crate::cli::EnableArgs;

pub(crate) async fn run(ctx: &CommandContext, args: EnableArgs) -> CommandOutcome {
    let work = Box::pin(enable(ctx, args.clone()));
    // If the group uses Konnect, this uploads the plugin's schema there after the work.
    around_installed(ctx, &args.group, [&args.name], &args.flow, work).await
}

async fn enable(ctx: &CommandContext, args: EnableArgs) -> CommandOutcome {
    let EnableArgs {
        name,
        group,
        all_nodes,
        nodes,
        flow,
    } = args;
    let plugin = get_plugin(ctx, &name, &group).await?;

    if !plugin.operation.is_empty() {
        let operation = fetch_operation(ctx, &plugin.operation).await?;
        ensure_single_paused_removal(&operation)?;
        return abort_removal(ctx, &name, operation, &flow).await;
    }
    if all_nodes || !nodes.is_empty() {
        return install_on_more_nodes(ctx, plugin, all_nodes, nodes, &flow).await;
    }
    print_nothing_to_do(ctx, &name, &format!("{name} is not disabled"))
}

fn print_nothing_to_do(ctx: &CommandContext, plugin: &str, reason: &str) -> CommandOutcome {
    let resource_name = format!("plugin/{plugin}");
    let output = serde_json::json!({"started": false});
    ctx.printer.print_value(&output, &resource_name, || {
        format!("✔ {reason}; nothing to do.\n")
    })
}

/// Enables a disabled plugin again.
async fn abort_removal(
    ctx: &CommandContext,
    name: &str,
    removal: OperationView,
    flow: &FlowArgs,
) -> CommandOutcome {
    let resource_name = format!("plugin/{name}");

    let request = StepInRequest {
        request_id: choose_request_id(&flow.request_id)?,
        id: removal.id,
        reason: flow.reason.clone(),
        dry_run: flow.dry_run,
    };
    let view = ctx.client.unary(OperationApi::abort, request).await?;

    if flow.dry_run {
        return ctx
            .printer
            .print_value(&view, &resource_name, || describe(&ctx.printer, &view));
    }
    if flow.detach {
        return print_started(&ctx.printer, &view, &view);
    }

    let describe_success = |view: &OperationView| {
        format!(
            "✔ {name} {} is enabled again on every node that had disabled it.\n",
            view.version
        )
    };
    follow_rollback(ctx, &view, flow, &resource_name, describe_success).await
}

/// Installs on more nodes the release that some nodes already have.
async fn install_on_more_nodes(
    ctx: &CommandContext,
    plugin: PluginView,
    all_nodes: bool,
    mut nodes: Vec<String>,
    flow: &FlowArgs,
) -> CommandOutcome {
    if !all_nodes {
        let mut target_nodes = find_nodes_with_release(ctx, &plugin).await?;
        if nodes.iter().all(|node| target_nodes.contains(node)) {
            let reason = format!("{} has {} already", join_names(&nodes), plugin.name);
            return print_nothing_to_do(ctx, &plugin.name, &reason);
        }
        // The target includes the nodes that already have it, so that they keep it.
        target_nodes.extend(nodes);
        nodes = target_nodes.into_iter().collect();
    }

    let request = InstallRequest {
        plugin: plugin.name.clone(),
        digest: plugin.digest,
        version: plugin.version.clone(),
        target: Some(Target { all_nodes, nodes }),
        // The release may replace modules of Kong: that was allowed at its first install.
        allow_shadow: true,
        ..build_install_request(&plugin.group, flow)?
    };

    let mut accepted = ctx.client.unary(PluginApi::install, request).await?;
    adapt_for_konnect(&mut accepted);
    let release = format!("{} {}", plugin.name, plugin.version);

    let resource_name = format!("plugin/{}", plugin.name);
    let wording = Wording::of_install(&release);
    finish(ctx, accepted, flow, &resource_name, wording).await
}

async fn find_nodes_with_release(
    ctx: &CommandContext,
    plugin: &PluginView,
) -> CommandOutcome<BTreeSet<String>> {
    let mut nodes = query::group_nodes(ctx, &plugin.group).await?;
    nodes.retain(|node| node.plugins.iter().any(|p| p.digest == plugin.digest));
    Ok(nodes.into_iter().map(|node| node.id).collect())
}

/// Checks that `view` is a paused removal, as `disable` leaves it, and is not part of a batch.
fn ensure_single_paused_removal(view: &OperationView) -> CommandOutcome<()> {
    let label = view.label();
    let plugins = view.plugins.join(" ");
    if view.kind != OperationKind::Remove || !progress::is_paused_as_requested(view) {
        let message = format!(
            "the {} of {plugins} is running, and the plugin is not disabled",
            view.kind
        );
        return Err(Fault::new(Code::PLUGIN_BUSY, message)
            .hint(label.suggest_watch())
            .into());
    }
    let is_part_of_batch = !view.batch.is_empty();
    if is_part_of_batch {
        let message = format!(
            "{plugins} was disabled together with other plugins and can only be enabled with them"
        );
        let hint = label.suggest_abort();
        return Err(Fault::new(Code::PLUGIN_BUSY, message).hint(hint).into());
    }
    Ok(())
}
