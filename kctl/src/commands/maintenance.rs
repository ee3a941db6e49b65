//! `kctl node hold | unhold | drain | reconcile | decommission`.

use std::time::{Duration, Instant};

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use kctl_shared::node_state::{HoldChange, NodeState};
use kctl_shared::proto::v1::{
    DecommissionRequest, HoldNodesRequest, NodesResponse, ReconcileRequest,
};

use super::read::get_node;
use super::{CommandContext, consent};
use crate::cli::{DecommissionArgs, NodesArgs};
use crate::client::NodeApi;
use crate::fail::{CliError, Outcome};
use crate::progress::Waits;

/// Pause between two looks at a node.
const LOOK: Duration = Duration::from_millis(500);
/// How long to wait for the result of a drain command.
const DRAINING: Duration = Duration::from_secs(30);
const KEPT: &str = "is decommissioned and keeps its plugins; stop its agent, but keep its lua_dir, from which Kong loads them\n  \
                    if it shares a database with other nodes, it needs every plugin that they configure from now on";

fn told(ctx: &CommandContext, done: &NodesResponse, dry_run: bool, says: &str) -> Outcome {
    let would = if dry_run { "would be: " } else { "" };
    ctx.printer.one(done, "nodes", || {
        done.nodes
            .iter()
            .map(|n| format!("✔ {n} {would}{says}\n"))
            .collect()
    })
}

pub async fn hold(ctx: &CommandContext, args: NodesArgs, what: HoldChange, says: &str) -> Outcome {
    let dry_run = args.why.dry_run;
    told(ctx, &held(ctx, args, what).await?, dry_run, says)
}

/// Holds nodes and prints the results of their agents' drain commands.
pub async fn drain(ctx: &CommandContext, args: NodesArgs) -> Outcome {
    if args.why.dry_run {
        return hold(
            ctx,
            args,
            HoldChange::Drain,
            "held, and drained by its agent's command",
        )
        .await;
    }
    let done = held(ctx, args, HoldChange::Drain).await?;
    let mut lines = String::new();
    for node in &done.nodes {
        lines.push_str(&drained(ctx, node).await?);
    }
    ctx.printer.one(&done, "nodes", || lines)
}

async fn drained(ctx: &CommandContext, node: &str) -> Outcome<String> {
    let begun = Instant::now();
    loop {
        let view = get_node(ctx, node).await?;
        let told = |code: Code| view.conditions.iter().find(|c| c.code == code);
        if let Some(failed) = told(Code::DRAIN_FAILED) {
            return Ok(format!(
                "▲ {node} is held, but still in its load balancer: {}\n",
                failed.message
            ));
        }
        if told(Code::NO_DRAIN_HOOK).is_some() {
            let then = "its agent has no drain command ([hooks]), so take the node out of its load balancer yourself";
            return Ok(format!("▲ {node} is held; {then}\n"));
        }
        if view.drained {
            return Ok(format!(
                "✔ {node} is held, and taken out of its load balancer\n"
            ));
        }
        if begun.elapsed() > DRAINING {
            return Ok(format!(
                "▲ {node} is held; its agent has not yet confirmed that it left the load balancer: kctl node get {node}\n"
            ));
        }
        tokio::time::sleep(LOOK).await;
    }
}

async fn held(
    ctx: &CommandContext,
    args: NodesArgs,
    what: HoldChange,
) -> Result<NodesResponse, Fault> {
    let request = HoldNodesRequest {
        nodes: args.nodes,
        what: what.into(),
        reason: args.why.reason.text,
        dry_run: args.why.dry_run,
    };
    ctx.client.unary(NodeApi::hold, request).await
}

pub async fn reconcile(ctx: &CommandContext, args: NodesArgs) -> Outcome {
    let request = ReconcileRequest {
        nodes: args.nodes,
        reason: args.why.reason.text,
        dry_run: args.why.dry_run,
    };
    let done = ctx.client.unary(NodeApi::reconcile, request).await?;
    told(
        ctx,
        &done,
        args.why.dry_run,
        "asked to retry what failed; kctl node get shows the result",
    )
}

pub async fn decommission(ctx: &CommandContext, args: DecommissionArgs) -> Outcome {
    let dry_run = args.why.dry_run;
    if !args.yes && !dry_run && !args.cancel {
        consent::can_ask("decommissioning a node")?;
        let what = match (args.attest, args.keep_plugins) {
            (true, _) => "will be forgotten at once",
            (_, true) => "will keep its plugins, but kctl will no longer manage them",
            _ => "will lose every plugin that kctl installed",
        };
        eprintln!(
            "{} {what}. Its agent will be rejected until you approve it.",
            args.node
        );
        consent::typed("the node's name", &args.node)?;
    }
    if args.keep_plugins || args.cancel {
        ctx.client
            .require_level(
                Level::THREE,
                if args.cancel {
                    "--cancel"
                } else {
                    "--keep-plugins"
                },
            )
            .await?;
    }

    let request = DecommissionRequest {
        node: args.node.clone(),
        attested: args.attest,
        reason: args.why.reason.text.clone(),
        dry_run,
        keep_plugins: args.keep_plugins,
        cancel: args.cancel,
    };
    let done = ctx.client.unary(NodeApi::decommission, request).await?;

    let says = match args {
        DecommissionArgs { attest: true, .. } => {
            "decommissioned; its agent is rejected from now on"
        }
        DecommissionArgs { cancel: true, .. } => {
            "kept in the cluster; it gets its group's plugins again"
        }
        DecommissionArgs {
            keep_plugins: true, ..
        } if dry_run => "decommissioned, and keep its plugins",
        _ if dry_run => "decommissioned once it runs no plugin of kctl",
        DecommissionArgs { detach: true, .. } => {
            "is being decommissioned; kctl node get shows what it waits for"
        }
        _ => {
            gone(ctx, &args).await?;
            if args.keep_plugins {
                KEPT
            } else {
                "is decommissioned and runs no plugin of kctl; stop its agent"
            }
        }
    };
    told(ctx, &done, dry_run, says)
}

/// Waits until the node is decommissioned, and prints what it waits for.
async fn gone(ctx: &CommandContext, args: &DecommissionArgs) -> Outcome {
    let begun = Instant::now();
    let mut said = Waits::without_bars(args.timeout);
    loop {
        let view = match get_node(ctx, &args.node).await {
            Ok(view) => view,
            Err(fault) if fault.code == Code::NODE_NOT_FOUND => return Ok(()),
            Err(fault) => return Err(fault.into()),
        };

        // Its agent registered again and was rejected.
        if view.leaving.is_none()
            && view
                .conditions
                .iter()
                .any(|c| c.code == Code::NODE_DECOMMISSIONED)
        {
            return Ok(());
        }
        if view.leaving.is_none() && view.state == NodeState::Live && !view.group.is_empty() {
            let message = format!("the decommission of node {} was cancelled", args.node);
            return Err(Fault::new(Code::SUPERSEDED, message)
                .hint("kctl audit")
                .into());
        }

        let waits = view
            .conditions
            .iter()
            .find(|c| c.code == Code::LEAVING)
            .map(|c| c.message.clone());
        let waits = waits.filter(|w| said.is_due(w, &Code::IN_PROGRESS, ""));
        if let Some(waits) = waits {
            eprintln!("… {}: {waits}", args.node);
        }

        if args.timeout.is_some_and(|t| begun.elapsed() > t) {
            eprintln!(
                "{} is still being decommissioned; check again: kctl node get {}",
                args.node, args.node
            );
            return Err(CliError::Unfinished);
        }
        tokio::time::sleep(LOOK).await;
    }
}
