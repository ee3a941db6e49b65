//! Adds two kinds of problems to the view of a node: uncaught errors of plugins, and harm that
//! names no plugin (crashes, growing memory, more 5xx or slower requests).
//!
//! For an ongoing error, and for harm, the view suggests a command as the [`fix`]: [`incident`]
//! merges the group's reports, [`suspect`] finds the change behind them, and [`undo`] words it.

mod fix;
mod incident;
mod suspect;
mod undo;

use kctl_protocol::attention::UNDO_SEPARATOR;
use kctl_protocol::codes::Code;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::plural;
use kctl_protocol::proto::v1;
use kctl_protocol::spec::{Failure, NodeStatus, StepWord};
use kctl_protocol::traffic::LuaError;
use kctl_rollout::traffic::lua_errors::code_of;
use kctl_rollout::traffic::{later, ongoing};

use self::fix::Fix;
pub use self::fix::Fixes;
use self::incident::Problem;
use crate::{ViewSources, text_or_empty};

/// Adds the errors of the releases that the node runs to its view.
pub(super) fn add_errors(
    sources: ViewSources<'_>,
    node: &NodeId,
    group: &GroupName,
    status: &NodeStatus,
    fixes: &mut Fixes,
    view: &mut v1::NodeView,
) {
    warn_of_unreadable_log(status, view);

    let ongoing_errors = ongoing::list(sources.state, sources.fleet, node, sources.now);
    for (error, loaded) in ongoing::list_errors_of_loaded_code(status) {
        let is_ongoing = ongoing_errors.iter().any(|series| series.error == error);
        let mut fix = Fix::default();
        if is_ongoing {
            mark_as_throwing(view, error);
            let problem = Problem::Errors(error.plugin.clone());
            fix = fixes.find(sources, group, problem).unwrap_or_default();
        }
        view.errors.push(v1::PluginErrorView {
            plugin: error.plugin.clone(),
            version: text_or_empty(loaded.map(|release| &release.version)),
            message: error.message(),
            count: error.count,
            is_exit: error.is_exit,
            ongoing: is_ongoing,
            fix: fix.command,
            undo: fix.undo,
        });
    }
}

/// Adds a condition for each kind of harm that the node shows.
pub(super) fn add_harm(
    sources: ViewSources<'_>,
    node: &NodeId,
    group: &GroupName,
    fixes: &mut Fixes,
    view: &mut v1::NodeView,
) {
    // The leader finds harm in the figures of the whole node, and in those of single routes.
    let mut node_harms = later::find_harm(sources.state, sources.fleet, node, sources.now);
    // Judging routes reads the reports of the whole group, and names only nodes with a suspicion.
    let route_problems = if later::routes::has_suspicion(sources.fleet, node) {
        fixes.list_on_routes(sources, group)
    } else {
        &[]
    };
    for problem in route_problems {
        if problem.nodes.contains(node) {
            // The figures of the whole node show the same harm, less exactly.
            node_harms.retain(|harm| harm.failure.code != problem.failure.code);
            view.conditions.push(build_condition(
                problem.failure.clone(),
                problem.fix.clone(),
            ));
        }
    }
    for harm in node_harms {
        let fix = fixes.find(sources, group, Problem::Harm(harm.failure.code.clone()));
        view.conditions.push(build_condition(harm.failure, fix));
    }
}

fn build_condition(failure: Failure, fix: Option<Fix>) -> v1::Condition {
    let mut condition = v1::Condition::from(failure);
    if let Some(Fix { command, undo }) = fix {
        let symptom = condition.message;
        condition.message = format!("{symptom}{UNDO_SEPARATOR}{command}");
        condition.facts = Some(v1::ProblemFacts {
            undo_command: command,
            undo,
            symptom,
            ..Default::default()
        });
    }
    condition
}

fn warn_of_unreadable_log(status: &NodeStatus, view: &mut v1::NodeView) {
    // The logs matter only on a node with plugins that kctl manages.
    if status.plugins.is_empty() {
        return;
    }
    let Some(traffic) = &status.traffic else {
        return;
    };
    let failure = match (&traffic.log_fault, &traffic.unreadable) {
        (Some(fault), _) => Failure::new(
            Code::TRAFFIC_UNSEEN,
            format!("kctl may miss failed requests and errors of plugins: {fault}"),
        ),
        (None, Some(why)) => Failure::new(
            Code::ERROR_LOG_UNREADABLE,
            format!("kctl cannot read the error log, so it sees no errors of plugins: {why}"),
        ),
        (None, None) => return,
    };
    view.conditions.push(failure.into());
}

/// Shows an ongoing error as a condition of the node and as the state of its plugin.
fn mark_as_throwing(view: &mut v1::NodeView, error: &LuaError) {
    // For a plugin in Go, an exit of its plugin server counts as an error.
    let what = if error.is_exit {
        "exit"
    } else {
        "uncaught error"
    };
    let code = code_of(error);
    let message = format!("{}: {}", plural::count(error.count, what), error.message());
    let condition = format!("{} had {message}", error.plugin);
    view.conditions
        .push(Failure::new(code.clone(), condition).into());
    if let Some(plugin) = view
        .plugins
        .iter_mut()
        .find(|plugin| plugin.name == error.plugin && plugin.state == StepWord::Healthy)
    {
        plugin.state = "throwing".into();
        plugin.code = code.into();
        plugin.message = message;
    }
}
