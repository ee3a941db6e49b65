//! Turns the options that changes share into the parts of a request to the leader.

use kctl_protocol::codes::Code;
use kctl_protocol::proto::v1::{Probe, RolloutPolicy, Target};
use kctl_protocol::time::millis;

use crate::options::{RolloutArgs, TargetArgs, name_accepted, value_name};
use crate::{CliError, CommandOutcome};

/// The target nodes and the group. A change without a target is an error, so that nothing changes
/// everywhere by accident.
pub fn parse_target(args: &TargetArgs, example: &str) -> CommandOutcome<(Target, String)> {
    // An empty name stands for the default group.
    let group = args.group.clone().unwrap_or_default();
    let names_nodes = !args.nodes.is_empty();
    let names_only_group = args.group.is_some() && !names_nodes;
    let all_nodes = args.all_nodes || args.local || names_only_group;
    let has_no_target = !all_nodes && !names_nodes;
    let has_two_targets = all_nodes && names_nodes;
    if has_no_target || has_two_targets {
        return Err(CliError::usage(
            Code::TARGET_REQUIRED,
            "a change needs one target: --all-nodes, --group GROUP or --node NODE; \
             without a cluster, --local",
            format!("for example: {example}"),
        ));
    }

    let target = Target {
        all_nodes,
        nodes: args.nodes.clone(),
    };
    Ok((target, group))
}

/// The name of a request's group. A request may leave the default group out.
pub fn group_name(group: &str) -> &str {
    if group.is_empty() { "default" } else { group }
}

/// Builds the rollout policy from the command line.
pub fn build_policy(args: &RolloutArgs) -> RolloutPolicy {
    let probe = |request: &String| Probe {
        request: request.clone(),
        host: args.probes.probe_host.clone().unwrap_or_default(),
        headers: args.probes.probe_header.clone(),
        status: args.probes.probe_status.unwrap_or_default(),
    };
    // Zero and the empty string mean that an option was not given, so the leader's default applies.
    RolloutPolicy {
        no_traffic_check: args.watch.no_traffic_check,
        max_watch_ms: args.watch.limit.max_watch_ms,
        accept: name_accepted(&args.accept),
        probes: args.probes.probe.iter().map(probe).collect(),
        canary: args.canary.clone().unwrap_or_default(),
        waves: args.waves.clone(),
        max_parallel: args.max_parallel.clone().unwrap_or_default(),
        max_failures: args.max_failures,
        preflight: value_name(args.preflight),
        node_deadline_ms: args.node_deadline.map_or(0, millis),
        bake_ms: args.bake.map_or(0, millis),
        progress_deadline_ms: args.progress_deadline.map_or(0, millis),
        pause_after: args.pause_after.clone(),
        on_failure: value_name(args.on_failure),
    }
}

/// The leader recognises a retry by its request id.
pub fn new_request_id() -> String {
    // The id becomes that of the operation, and the leader serves operations in the order of their
    // ids. A version 7 UUID sorts by time, so older operations get a node first.
    uuid::Uuid::now_v7().to_string()
}

/// Validates `--request-id`, or generates an id.
pub fn choose_request_id(given: &Option<String>) -> CommandOutcome<String> {
    let Some(id) = given else {
        return Ok(new_request_id());
    };
    match uuid::Uuid::parse_str(id) {
        Ok(id) => Ok(id.to_string()),
        Err(_) => Err(CliError::usage(
            Code::INVALID_REQUEST_ID,
            format!("{id:?} is not a UUID"),
            "leave --request-id out",
        )),
    }
}
