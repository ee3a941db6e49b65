//! What all commands that change plugins have in common: read the target and the policy, send the request, follow the
//! operation and print its result.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::attention::names;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use kctl_shared::operation::{NodeResult, OperationKind, Phase, StepKind, StepPhase};
use kctl_shared::proto::v1::{
    InstallRequest, OperationAccepted, OperationView, Probe, RolloutPolicy, Target,
};
use kctl_shared::time::millis;
use kctl_shared::{evidence, plural};

use crate::cli::{FlowArgs, RolloutArgs, TargetArgs, word};
use crate::command_context::CommandContext;
use crate::commands::operation;
use crate::fail::{CliError, Outcome};
use crate::output::warn;
use crate::progress;
use crate::query::all_nodes;

/// The target nodes and the group. A change without a target is an error, so that nothing changes everywhere by accident.
pub fn target(args: &TargetArgs, example: &str) -> Outcome<(Target, String)> {
    let group = args.group.clone().unwrap_or_default();
    match (
        args.all_nodes || args.local || (args.group.is_some() && args.nodes.is_empty()),
        args.nodes.is_empty(),
    ) {
        (true, true) => Ok((
            Target {
                all_nodes: true,
                nodes: Vec::new(),
            },
            group,
        )),
        (false, false) => Ok((
            Target {
                all_nodes: false,
                nodes: args.nodes.clone(),
            },
            group,
        )),
        _ => Err(CliError::usage(
            Code::TARGET_REQUIRED,
            "a change needs one target: --all-nodes, --group GROUP or --node NODE; without a cluster, --local",
            format!("for example: {example}"),
        )),
    }
}

/// The name of a request's group. A request may leave the default group out.
pub fn group_name(group: &str) -> &str {
    if group.is_empty() { "default" } else { group }
}

/// # Errors
/// `FEATURE_LEVEL` for options that an older leader would ignore.
pub async fn policy(ctx: &CommandContext, args: &RolloutArgs) -> Result<RolloutPolicy, Fault> {
    if !args.probe.is_empty() {
        ctx.client.require_level(Level::THREE, "--probe").await?;
    }
    if !args.accept.is_empty() {
        ctx.client.require_level(Level::FOUR, "--accept").await?;
    }

    let probe = |request: &String| Probe {
        request: request.clone(),
        host: args.probe_host.clone().unwrap_or_default(),
        headers: args.probe_header.clone(),
        status: args.probe_status.unwrap_or_default(),
    };
    Ok(RolloutPolicy {
        no_traffic_check: args.watch.no_traffic_check,
        accept: args
            .accept
            .iter()
            .map(|effect| word(Some(*effect)))
            .collect(),
        probes: args.probe.iter().map(probe).collect(),
        canary: args.canary.clone().unwrap_or_default(),
        waves: args.waves.clone(),
        max_parallel: args.max_parallel.clone().unwrap_or_default(),
        max_failures: args.max_failures,
        preflight: word(args.preflight),
        node_deadline_ms: args.node_deadline.map_or(0, millis),
        bake_ms: args.bake.map_or(0, millis),
        progress_deadline_ms: args.progress_deadline.map_or(0, millis),
        pause_after: args.pause_after.clone(),
        on_failure: word(args.on_failure),
    })
}

pub fn request_id(given: &Option<String>) -> Outcome<String> {
    match given {
        // It becomes the id of the operation. The leader plans in the order of ids, so older operations get a node first.
        None => Ok(uuid::Uuid::now_v7().to_string()),
        Some(id) => match uuid::Uuid::parse_str(id) {
            Ok(id) => Ok(id.to_string()),
            Err(_) => Err(CliError::usage(
                Code::INVALID_REQUEST_ID,
                format!("{id:?} is not a UUID"),
                "leave --request-id out",
            )),
        },
    }
}

/// What every install takes from the command line. It has no plugin, target or policy yet.
pub fn install_request(group: &str, flow: &FlowArgs) -> Outcome<InstallRequest> {
    Ok(InstallRequest {
        request_id: request_id(&flow.request_id)?,
        group: group.to_owned(),
        reason: flow.reason.clone(),
        dry_run: flow.dry_run,
        ..InstallRequest::default()
    })
}

/// Ends a command: prints the plan of a dry run, the id with `--detach`, or follows the operation to its end.
pub async fn finish(
    ctx: &CommandContext,
    accepted: OperationAccepted,
    flow: &FlowArgs,
    name: &str,
    text: impl Fn(Option<&OperationView>) -> String,
) -> Outcome {
    let text = |view: Option<&OperationView>| ctx.client.advice(text(view));
    warn(
        accepted
            .warnings
            .iter()
            .map(|warning| ctx.client.advice(warning)),
    );
    let Some(view) = accepted.operation else {
        return ctx
            .printer
            .one(&serde_json::json!({"started": false}), name, || text(None));
    };
    if flow.dry_run {
        return ctx.printer.one(&view, name, || {
            operation::describe(&ctx.printer, &view) + &below(&accepted.note)
        });
    }
    if flow.detach {
        return ctx
            .printer
            .one(&view, &view.id, || format!("{}\n", view.id));
    }
    let view = progress::follow(
        &ctx.client,
        &view.id,
        flow.progress,
        flow.timeout,
        progress::is_done,
    )
    .await?;
    if progress::has_stopped(&view) {
        return ctx
            .printer
            .one(&view, name, || ctx.client.advice(stopped(&view)));
    }
    if view.phase != Phase::Succeeded && ctx.printer.is_table() {
        return progress::verdict(&ctx.client, &view);
    }
    warn_of_next_start(ctx, std::slice::from_ref(&view)).await;
    ctx.printer.one(&view, name, || text(Some(&view)))?;
    progress::verdict(&ctx.client, &view)
}

/// Follows a rollback that the user wants. The command succeeds if everything is as before the operation.
pub async fn follow_rollback(
    ctx: &CommandContext,
    id: &str,
    flow: &FlowArgs,
    name: &str,
    text: impl Fn(&OperationView) -> String,
) -> Outcome {
    let view = progress::follow(
        &ctx.client,
        id,
        flow.progress,
        flow.timeout,
        OperationView::has_ended,
    )
    .await?;
    let is_restored = view.phase == Phase::Aborted
        || view.phase == Phase::Compensated
        || evidence::rolled_back(&view).is_some();
    if is_restored && view.refused.is_empty() {
        return ctx.printer.one(&view, name, || text(&view));
    }
    if !ctx.printer.is_table() {
        ctx.printer.one(&view, name, String::new)?;
    }
    progress::verdict(&ctx.client, &view)
}

/// Prints what kctl could not check on a changed node, memory that grows there, and what may keep its next start from loading the plugins.
pub async fn warn_of_next_start(ctx: &CommandContext, ended: &[OperationView]) {
    const CODES: [Code; 9] = [
        Code::PLUGIN_SERVER_MAY_END,
        Code::PLUGIN_SERVER_SHARED,
        Code::MEMORY_GROWS,
        Code::NO_PREFLIGHT,
        Code::SCRATCH_UNLICENSED,
        Code::START_UNSEEN,
        Code::START_ENVIRONMENT_HIDDEN,
        Code::NODE_ALREADY_BROKEN,
        Code::MIGRATIONS_NOT_OURS,
    ];
    let steps = ended
        .iter()
        .filter(|view| view.phase == Phase::Succeeded)
        .flat_map(|view| &view.steps);
    let changed: BTreeSet<_> = steps
        .filter(|s| s.name == StepKind::Enable)
        .flat_map(|s| &s.nodes)
        .map(|n| &n.node)
        .collect();
    if changed.is_empty() {
        return;
    }

    // An error here must not hide that the install succeeded.
    let nodes = all_nodes(ctx).await.unwrap_or_default();
    let mut warnings: BTreeMap<&String, Vec<&String>> = BTreeMap::new();
    for node in nodes.iter().filter(|node| changed.contains(&node.id)) {
        for condition in node
            .conditions
            .iter()
            .filter(|c| CODES.contains(&Code::parse(&c.code)))
        {
            warnings
                .entry(&condition.message)
                .or_default()
                .push(&node.id);
        }
    }
    for (message, nodes) in warnings {
        eprintln!("▲ {}: {message}", names(&nodes));
    }
}

/// The sentence about what was checked on traffic, with a space before it.
pub fn checked(view: &OperationView) -> String {
    if view.checked.is_empty() {
        String::new()
    } else {
        format!(" Traffic: {}.", view.checked)
    }
}

/// The result of an install. `note` says what the user has to do before the plugin can be used.
pub fn is_loaded(plugin: &str, view: Option<&OperationView>, note: &str) -> String {
    let Some(view) = view else {
        return format!("✔ {plugin} is already installed; nothing to do.\n");
    };
    let (loaded, all) = reached(view);
    let mark = if view.partial { "▲" } else { "✔" };
    let next = match note {
        _ if view.partial => String::new(),
        "" if view.kind == OperationKind::Upgrade => String::new(),
        "" => " Safe to attach to routes.".into(),
        note => format!(" {note}"),
    };
    format!(
        "{mark} {} {} is loaded on {loaded}/{} (operation {}{}).{next}{}\n",
        view.plugins.join(" "),
        view.version,
        plural::count(all, "node"),
        view.id,
        took(view),
        checked(view)
    ) + &unchecked(view)
}

/// Number of nodes that load the plugin, and of all nodes. A retried wave counts once.
fn reached(view: &OperationView) -> (usize, usize) {
    let entries = || view.steps_of(StepKind::Enable).flat_map(|s| &s.nodes);
    let named = view.steps.iter().flat_map(|s| &s.nodes).map(|n| &n.node);
    let all: BTreeSet<_> = named.filter(|node| !view.departed.contains(node)).collect();
    let verified = entries()
        .filter(|n| n.status == NodeResult::Verified)
        .map(|n| &n.node);
    let loaded: BTreeSet<_> = verified.filter(|node| all.contains(node)).collect();
    let done = view
        .steps_of(StepKind::Enable)
        .filter(|s| s.phase == StepPhase::Done);
    let forgotten: usize = done.map(|s| s.forgotten as usize).sum();
    (loaded.len() + forgotten, all.len() + forgotten)
}

pub fn took(view: &OperationView) -> String {
    let ms = |t: &prost_types::Timestamp| t.seconds * 1000 + i64::from(t.nanos) / 1_000_000;
    match (&view.created_at, &view.finished_at) {
        (Some(from), Some(to)) => format!(", {:.1}s", (ms(to) - ms(from)) as f64 / 1000.0),
        _ => String::new(),
    }
}

/// The note on its own line.
pub fn below(note: &str) -> String {
    if note.is_empty() {
        String::new()
    } else {
        format!("  {note}\n")
    }
}

/// The state of a removal that stopped after `--step`, and the commands that continue or abort it.
pub fn stopped(view: &OperationView) -> String {
    let step = view
        .policy
        .as_ref()
        .map(|p| p.stop_after.as_str())
        .unwrap_or_default();
    format!(
        "⏸ {step} is done and {} stays as it is (operation {1}).   continue: kctl operation resume {1}, or roll back: kctl operation abort {1}\n",
        view.plugins.join(" "),
        view.id
    ) + &unchecked(view)
}

/// Lines about what the operation did not check.
pub fn unchecked(view: &OperationView) -> String {
    let mut lines = String::new();
    if view
        .policy
        .as_ref()
        .is_some_and(|policy| policy.configs_gone)
    {
        lines += &below(
            "kctl did not check the control plane for configurations of the plugin: it relied on --configs-gone.",
        );
    }
    if !view.absent.is_empty() {
        let nodes = names(&view.absent);
        lines += &below(&format!(
            "Not checked: {nodes} (gone, or still starting). A node that reports again catches up."
        ));
    }
    lines
}
