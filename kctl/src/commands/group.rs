//! `kctl group …`: lists groups, holds them, and changes settings such as maintenance windows.
//! A group is the set of nodes that share one Kong configuration store.

use std::time::Duration;

use kctl_client::client::GroupApi;
use kctl_client::options::value_name;
use kctl_client::output::{Table, build_table, format_time};
use kctl_client::{CommandContext, CommandOutcome};
use kctl_protocol::node_state::HoldChange;
use kctl_protocol::proto::v1::{GroupView, ListGroupsRequest, SetGroupRequest};

use crate::cli::{GroupArgs, GroupCommand};

pub(crate) async fn run(ctx: &CommandContext, command: GroupCommand) -> CommandOutcome {
    let hold = |args: GroupArgs, hold: HoldChange| SetGroupRequest {
        group: args.group,
        hold: hold.into(),
        reason: args.change.reason.text,
        dry_run: args.change.dry_run,
        ..SetGroupRequest::default()
    };

    match command {
        GroupCommand::List => list(ctx).await,
        GroupCommand::Hold(args) => set(ctx, hold(args, HoldChange::Hold)).await,
        GroupCommand::Unhold(args) => set(ctx, hold(args, HoldChange::Unhold)).await,
        GroupCommand::Set(args) => {
            let request = SetGroupRequest {
                group: args.group,
                windows: args.windows,
                no_windows: args.no_windows,
                expected_nodes: args.expect_nodes,
                shares_database: read_flag_pair(args.shared_database, args.no_shared_database),
                own_config: read_flag_pair(args.own_config, args.no_own_config),
                config_drift: value_name(args.config_drift),
                max_watch_ms: args.max_watch_ms,
                default_max_watch: args.default_max_watch,
                secret_fields: args.secret_fields,
                signers: args.signed_by,
                no_signers: args.no_signed_by,
                reason: args.change.reason.text,
                dry_run: args.change.dry_run,
                ..SetGroupRequest::default()
            };
            set(ctx, request).await
        }
    }
}

/// Reads `--x` and `--no-x`. With neither, the setting stays unchanged.
fn read_flag_pair(on: bool, off: bool) -> Option<bool> {
    if on || off { Some(on) } else { None }
}

async fn list(ctx: &CommandContext) -> CommandOutcome {
    let response = ctx
        .client
        .unary(GroupApi::list, ListGroupsRequest::default())
        .await?;
    ctx.printer.print_list(
        &response.groups,
        |group| format!("group/{}", group.name),
        |_| table(&response.groups),
    )
}

async fn set(ctx: &CommandContext, request: SetGroupRequest) -> CommandOutcome {
    let view = ctx.client.unary(GroupApi::set, request.clone()).await?;
    ctx.printer
        .print_data(&view, &format!("group/{}", view.name), || {
            let mut out = ctx
                .printer
                .render_table(&table(std::slice::from_ref(&view)));
            if request.dry_run {
                out.push_str("nothing was changed (--dry-run)\n");
            }
            out
        })
}

fn table(groups: &[GroupView]) -> Table {
    let row = |group: &GroupView| {
        let windows = if group.windows.is_empty() {
            "always".into()
        } else {
            group.windows.join("; ")
        };
        vec![
            group.name.clone(),
            describe_nodes(group),
            group.plugins.to_string(),
            describe_configs(group),
            describe_changes(group),
            windows,
        ]
    };
    build_table(
        &[
            "GROUP",
            "NODES",
            "PLUGINS",
            "CONFIGURATIONS",
            "CHANGES",
            "WINDOWS",
        ],
        groups.iter().map(row),
    )
}

/// The number of nodes, compared with that of `--expect-nodes` if the group has one.
fn describe_nodes(group: &GroupView) -> String {
    match group.expected_nodes {
        0 => group.nodes.to_string(),
        expected if expected == group.nodes => format!("{expected} as expected"),
        expected => format!("✖ {} of {expected}", group.nodes),
    }
}

fn describe_configs(group: &GroupView) -> String {
    let configs: String = match group.configs {
        0 => "0".into(),
        count => format!("{count}, drift: {}", group.config_drift),
    };
    // With `--own-config`, kctl edits the declarative files of nodes without a database.
    if group.own_config {
        format!("{configs}, in files")
    } else {
        configs
    }
}

fn describe_changes(group: &GroupView) -> String {
    let when = describe_when_changeable(group);
    match group.max_watch_ms.map(Duration::from_millis) {
        Some(limit) => format!("{when}, max watch: {}s", limit.as_secs_f64()),
        None => when,
    }
}

/// A hold stops all changes. Without one, they wait for an open maintenance window.
fn describe_when_changeable(group: &GroupView) -> String {
    match &group.hold {
        Some(hold) if hold.reason.is_empty() => "⏸ held".into(),
        Some(hold) => format!("⏸ held: {}", hold.reason),
        None if group.open => "✔ now".into(),
        None => format!("◷ from {}", format_time(group.opens_at.as_ref())),
    }
}
