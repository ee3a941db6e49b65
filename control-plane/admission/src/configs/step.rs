//! Checks the step of a `kctl apply` that writes configurations, and builds its update.
//!
//! The step may run long after the user saw the plan. So the leader first checks that no other
//! command has edited the same configurations meanwhile.

use std::collections::BTreeSet;

use kctl_kong_config::{ConfigEntry, exchange};
use kctl_protocol::change::ChangeStepKind;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_protocol::spec::Purpose;
use kctl_state::state::ClusterState;
use kctl_state::state::changes::ChangeRecord;
use kctl_state::state::changes::effects::{self, ChangePart};
use kctl_state::state::operation::{RequestKey, TrafficCheck};
use kctl_views::ViewSources;

use super::update::ConfigUpdate;
use super::{ensure_installed_everywhere, parse_change, parse_intended};
use crate::{choose_check, max_watch};

/// Checks what needs no Kong: the plugins may not be installed yet. `earlier` are the requests of
/// the steps before it.
pub fn validate_config_step(
    sources: ViewSources<'_>,
    group: &GroupName,
    earlier: &[v1::ChangeStepRequest],
    step: &v1::ConfigStepRequest,
) -> Result<(), Fault> {
    parse_intended(&step.accept)?;
    max_watch::validate(step.max_watch_ms)?;
    let plugins = parse_step(step)?.list_configured_plugins();
    let installs = earlier.iter().flat_map(|step| &step.installs);
    ensure_installed_everywhere(sources, group, installs, &plugins)
}

pub fn parse_step(step: &v1::ConfigStepRequest) -> Result<exchange::ConfigRequest, Fault> {
    let configs = step.configs.as_ref().ok_or_else(|| {
        Fault::new(
            Code::INVALID_REQUEST,
            "a step of configurations has no `configs`",
        )
        .hint("leave the step out")
    })?;
    // A step comes from files, which name no deletions.
    Ok(exchange::ConfigRequest {
        deletes_pruned: true,
        ..parse_change(configs)?
    })
}

/// Chooses how a step of `change` is checked. After a step that has ended harm to clients, no other
/// may bring that harm back by its failure.
pub fn choose_step_check(
    state: &ClusterState,
    change: &ChangeRecord,
    step: &v1::ConfigStepRequest,
) -> TrafficCheck {
    let check = choose_check(step.no_traffic_check);
    let mut operations = change
        .operations()
        .filter_map(|id| state.operations.get(id));
    if operations.any(|operation| operation.policy.purpose == Purpose::Rescue) {
        check.min(TrafficCheck::Report)
    } else {
        check
    }
}

/// The update that makes the revision of step `index`.
pub fn build_update(
    group: &GroupName,
    change: &ChangeRecord,
    index: usize,
    request: exchange::ConfigRequest,
) -> ConfigUpdate {
    // The id alone identifies the step.
    let key = RequestKey {
        id: change.step_id(group, index),
        body: String::new(),
    };
    ConfigUpdate {
        reason: change.reason.clone(),
        ..ConfigUpdate::new(group.clone(), request, key)
    }
}

/// The revisions that other commands have made since the change began, and that are in effect.
pub fn list_later_revisions(
    state: &ClusterState,
    group: &GroupName,
    change: &ChangeRecord,
) -> BTreeSet<u32> {
    let Some(group) = state.groups.get(group) else {
        return BTreeSet::new();
    };
    effects::list(state, group, &group.changes)
        .into_iter()
        .filter(|effect| effect.change.number > change.number && effect.undone_by.is_none())
        .filter_map(|effect| match effect.part {
            ChangePart::Configs(revision) => Some(revision.number),
            ChangePart::Release(_) => None,
        })
        .collect()
}

/// The plugins that the change removes. This step must leave their configurations to the removal,
/// whose undo can then restore them.
pub fn list_removed_plugins(change: &ChangeRecord) -> Vec<String> {
    let removals = change
        .steps
        .iter()
        .filter(|step| step.kind == ChangeStepKind::Remove);
    removals.flat_map(|step| &step.plugins).cloned().collect()
}

/// The error for a step whose plan no longer holds, because another writer has changed `subject`.
pub fn outdated(subject: &str) -> Fault {
    let message = format!("{subject} changed since the plan was made");
    Fault::new(Code::CONFIG_PLAN_OUTDATED, message).hint("compare again: kctl diff -f FILE")
}

/// Fails with the comparison's first problem. The error goes into the Raft log, so it leaves out
/// Kong's message, which may quote a secret. The message of a rehearsal is masked already.
pub fn ensure_no_problem(
    comparison: &v1::ConfigComparison,
    entries: &[ConfigEntry],
) -> Result<(), Fault> {
    let Some(problem) = comparison.problems.first() else {
        return Ok(());
    };
    let code = Code::parse(&problem.code);
    if code == Code::REHEARSAL_FAILED {
        return Err(Fault::new(code, &problem.message)
            .hint("to see all findings: kctl diff -f FILE --rehearse"));
    }
    let entry = problem.index.and_then(|index| entries.get(index as usize));
    let subject = entry.map_or("a configuration".to_owned(), |entry| {
        entry.scope.subject(&entry.name)
    });
    Err(Fault::new(code, format!("{subject} cannot be written"))
        .hint("to see why, repeat the command with --dry-run"))
}
