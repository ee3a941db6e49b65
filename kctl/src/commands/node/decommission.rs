//! `kctl node decommission`: takes a node out of the cluster.
//!
//! By default, the agent first removes kctl's plugins, and the command waits for that.
//! `--keep-plugins` leaves them, `--attest` forgets the node at once, and `--cancel` keeps it.

use kctl_client::client::NodeApi;
use kctl_client::options::ProgressStyle;
use kctl_client::progress::WaitThrottle;
use kctl_client::query::get_node;
use kctl_client::{CliError, CommandContext, CommandOutcome, confirmation, plain_note};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::node_state::NodeState;
use kctl_protocol::proto::v1::DecommissionRequest;
use kctl_protocol::runtime::{Poller, TimedOut};

use super::{POLL_INTERVAL, print_result};
use crate::cli::DecommissionArgs;

const RESULT_WITH_PLUGINS_KEPT: &str = "is decommissioned and keeps its plugins; \
    stop its agent, but keep its lua_dir, from which Kong loads them\n  \
    if it shares a database with other nodes, \
    it needs every plugin that they configure from now on";

pub(crate) async fn run(ctx: &CommandContext, args: DecommissionArgs) -> CommandOutcome {
    let dry_run = args.change.dry_run;
    let is_harmless = dry_run || args.cancel;
    if !is_harmless && !args.yes {
        confirm(&args)?;
    }

    let request = DecommissionRequest {
        node: args.node.clone(),
        attested: args.attest,
        reason: args.change.reason.text.clone(),
        dry_run,
        keep_plugins: args.keep_plugins,
        cancel: args.cancel,
    };
    let response = ctx.client.unary(NodeApi::decommission, request).await?;

    if let Some(result) = describe_immediate_result(&args) {
        return print_result(ctx, &response, dry_run, result);
    }
    wait_until_gone(ctx, &args).await?;
    let result = if args.keep_plugins {
        RESULT_WITH_PLUGINS_KEPT
    } else {
        "is decommissioned and runs no plugin of kctl; stop its agent"
    };
    print_result(ctx, &response, dry_run, result)
}

/// The result of a command that does not wait for the agent; `None` if it has to wait.
/// It is printed as `✔ NODE RESULT`, or in a dry run as `✔ NODE would be: RESULT`.
fn describe_immediate_result(args: &DecommissionArgs) -> Option<&'static str> {
    let dry_run = args.change.dry_run;
    if args.attest {
        Some("decommissioned; its agent is rejected from now on")
    } else if args.cancel {
        Some("kept in the cluster; it gets its group's plugins again")
    } else if dry_run && args.keep_plugins {
        Some("decommissioned, and keep its plugins")
    } else if dry_run {
        Some("decommissioned once it runs no plugin of kctl")
    } else if args.detach {
        Some("is being decommissioned; kctl node get shows what it waits for")
    } else {
        None
    }
}

fn confirm(args: &DecommissionArgs) -> CommandOutcome {
    confirmation::ensure_terminal("decommissioning a node")?;
    let consequence = if args.attest {
        "will be forgotten at once"
    } else if args.keep_plugins {
        "will keep its plugins, but kctl will no longer manage them"
    } else {
        "will lose every plugin that kctl installed"
    };
    plain_note!(
        "{} {consequence}. Its agent will be rejected until you approve it.",
        args.node
    );
    confirmation::require_typed_word(&args.node)
}

/// Waits until the node is decommissioned, and prints what it waits for.
async fn wait_until_gone(ctx: &CommandContext, args: &DecommissionArgs) -> CommandOutcome {
    let poller = Poller::every(POLL_INTERVAL).for_at_most(args.timeout);
    let mut throttle = WaitThrottle::new(ProgressStyle::Auto, args.timeout);
    loop {
        let view = match get_node(&ctx.client, &args.node).await {
            Ok(view) => view,
            Err(fault) if fault.code == Code::NODE_NOT_FOUND => return Ok(()),
            Err(fault) => return Err(fault.into()),
        };

        if view.leaving.is_none() {
            // A decommissioned node is still listed if its agent registered again and was rejected.
            let mut conditions = view.conditions.iter();
            if conditions.any(|condition| condition.code == Code::NODE_DECOMMISSIONED) {
                return Ok(());
            }
            // A node that the cluster has just forgotten may still look live, but has no group.
            if view.state == NodeState::Live && !view.group.is_empty() {
                let message = format!("the decommission of node {} was cancelled", args.node);
                return Err(Fault::new(Code::SUPERSEDED, message)
                    .hint("kctl audit")
                    .into());
            }
        }

        // The condition `LEAVING` says what the node waits for.
        if let Some(condition) = view.conditions.iter().find(|c| c.code == Code::LEAVING) {
            throttle.show_work(&format!("{}: {}", args.node, condition.message));
        }

        if let Err(TimedOut) = poller.pause().await {
            plain_note!(
                "{} is still being decommissioned; check again: kctl node get {}",
                args.node,
                args.node
            );
            return Err(CliError::Unfinished);
        }
    }
}
