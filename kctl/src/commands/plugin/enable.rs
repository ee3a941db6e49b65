//! `kctl plugin enable`: undoes `kctl plugin disable`, or installs an installed release on more nodes.

use std::collections::BTreeSet;

use kctl_shared::attention::names;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::operation::OperationKind;
use kctl_shared::proto::v1::{
    InstallRequest, NodeView, OperationView, PluginView, StepInRequest, Target,
};

use super::change::{finish, follow_rollback, install_request, is_loaded, request_id};
use crate::cli::{EnableArgs, FlowArgs};
use crate::client::{OperationApi, PluginApi};
use crate::command_context::CommandContext;
use crate::commands::operation::{describe, get};
use crate::fail::Outcome;
use crate::progress;
use crate::query::{all_nodes as all_nodes_of, get_plugin};

pub async fn run(ctx: &CommandContext, args: EnableArgs) -> Outcome {
    let EnableArgs {
        name,
        group,
        all_nodes,
        nodes,
        flow,
    } = args;
    let plugin = get_plugin(ctx, &name, &group).await?;
    let shown = format!("plugin/{name}");

    if plugin.operation.is_empty() && (all_nodes || !nodes.is_empty()) {
        return extend(ctx, plugin, all_nodes, nodes, &flow).await;
    }
    if plugin.operation.is_empty() {
        let nothing = serde_json::json!({"started": false});
        return ctx.printer.one(&nothing, &shown, || {
            format!("✔ {name} is not disabled; nothing to do.\n")
        });
    }

    let removal = disabled(get(ctx, &plugin.operation).await?)?;
    let request = StepInRequest {
        request_id: request_id(&flow.request_id)?,
        id: removal.id,
        reason: flow.reason.clone(),
        dry_run: flow.dry_run,
    };
    let view = ctx.client.unary(OperationApi::abort, request).await?;

    if flow.dry_run {
        return ctx
            .printer
            .one(&view, &shown, || describe(&ctx.printer, &view));
    }
    if flow.detach {
        return ctx
            .printer
            .one(&view, &view.id, || format!("{}\n", view.id));
    }

    let line = |view: &OperationView| {
        format!(
            "✔ {name} {} is enabled again on every node that had disabled it.\n",
            view.version
        )
    };
    follow_rollback(ctx, &view.id, &flow, &shown, line).await
}

/// Installs on more nodes the release that some nodes already have.
async fn extend(
    ctx: &CommandContext,
    plugin: PluginView,
    all_nodes: bool,
    mut nodes: Vec<String>,
    flow: &FlowArgs,
) -> Outcome {
    if !all_nodes {
        let has = |node: &NodeView| {
            node.group == plugin.group && node.plugins.iter().any(|p| p.digest == plugin.digest)
        };
        let having: BTreeSet<String> = all_nodes_of(ctx)
            .await?
            .into_iter()
            .filter(has)
            .map(|node| node.id)
            .collect();
        if nodes.iter().all(|node| having.contains(node)) {
            let nothing = serde_json::json!({"started": false});
            let line = || {
                format!(
                    "✔ {} has {} already; nothing to do.\n",
                    names(&nodes),
                    plugin.name
                )
            };
            return ctx
                .printer
                .one(&nothing, &format!("plugin/{}", plugin.name), line);
        }
        // The target includes the nodes that already have it, so that they keep it.
        nodes = having
            .into_iter()
            .chain(nodes)
            .collect::<BTreeSet<_>>()
            .into_iter()
            .collect();
    }

    let request = InstallRequest {
        plugin: plugin.name.clone(),
        digest: plugin.digest,
        version: plugin.version.clone(),
        target: Some(Target { all_nodes, nodes }),
        allow_shadow: true,
        ..install_request(&plugin.group, flow)?
    };

    let accepted = ctx.client.unary(PluginApi::install, request).await?;
    let shown = format!("{} {}", plugin.name, plugin.version);
    let note = accepted.note.clone();
    finish(
        ctx,
        accepted,
        flow,
        &format!("plugin/{}", plugin.name),
        |view| is_loaded(&shown, view, &note),
    )
    .await
}

/// Returns `view` if it is a removal that stopped at a step from which `enable` can undo it.
fn disabled(view: OperationView) -> Outcome<OperationView> {
    let id = &view.id;
    let plugins = view.plugins.join(" ");
    if view.kind != OperationKind::Remove || !progress::has_stopped(&view) {
        let message = format!(
            "{} {id} is changing {plugins}, which is not disabled",
            view.kind
        );
        return Err(Fault::new(Code::PLUGIN_BUSY, message)
            .hint(format!("kctl operation status {id} -w"))
            .into());
    }
    if !view.batch.is_empty() {
        let message = format!(
            "{plugins} was disabled together with other plugins and can only be enabled with them"
        );
        let hint = format!("kctl operation abort {}", view.batch);
        return Err(Fault::new(Code::PLUGIN_BUSY, message).hint(hint).into());
    }
    Ok(view)
}
