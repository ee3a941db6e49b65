//! Verifies that a reload has worked, by comparing Kong with its state before the signal.
//!
//! It polls until new workers have replaced the old ones, and pass all checks. It gives up at once
//! on an error that waiting cannot fix, and otherwise at the time limit. It verifies a restart in
//! the same way, if `before.restarts` is set.

use std::time::Duration;

use kctl_kong::admin_api::KongReadiness;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::installation::resolve;
use kctl_kong::logs::error_log::LoggedError;
use kctl_kong::logs::kong_messages::quote;
use kctl_kong::logs::load_errors::{find_init_failure, find_runtime_error};
use kctl_kong::phrases;
use kctl_kong::process::{ProcessTree, event_broker};
use kctl_kong::scratch::cpu;
use kctl_kong_config::secret::KongText;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Failure, KongRole};
use kctl_reconcile::wanted::WantedPlugins;
use tokio::time::Instant;

use super::before_reload::{BeforeReload, HungWorkerWatch};
use super::{
    POLL_INTERVAL, check_files, check_loaded_plugins, check_worker_set, is_reload_unfinished,
    not_ready,
};
use crate::entities::{check_posted_config_loads, is_posted};
use crate::health::database::find_outage_while_starting;
use crate::health::readiness;
use crate::node::KongNode;

/// The time between two checks while the master loads the plugins. nginx keeps the old workers
/// serving for 100 ms after it has forked new ones.
const POLL_WHILE_LOADING: Duration = Duration::from_millis(40);
/// How often to check whether workers that are still starting wait for the database.
const DATABASE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// If all workers are new and the Admin API still fails after this time, it is broken and not just
/// starting.
const BROKEN_AFTER: Duration = Duration::from_secs(1);

/// Proves that Kong took the HUP that was sent after `before`, and that it now runs what is wanted.
///
/// # Errors
/// `RELOAD_NOT_TAKEN` and the codes of a list that does not load, `WORKER_GENERATION_INCOMPLETE`,
/// `INIT_WORKER_FAILED`, `ADMIN_API_BROKEN`, `IN_USE_NOT_ENABLED`, `NOT_READY`, `KONG_DOWN`,
/// `FILES_…`.
pub(crate) async fn prove_reload(
    node: &KongNode,
    wanted: &WantedPlugins,
    before: &mut BeforeReload,
) -> Result<(), Failure> {
    // The limit grows if a CPU quota slows Kong down.
    let deadline = Instant::now() + cpu::stretch(node.limits.proof);
    let mut hung_workers = HungWorkerWatch::default();
    let mut first_lua_error = None;
    let mut api_broken_since = None;
    let mut database_checked_at = Instant::now();
    loop {
        let tree = node.running_processes();
        let master_pid = tree.as_ref().unwrap_or(&before.tree).master.pid;
        let is_master_loading = tree
            .as_ref()
            .is_ok_and(|tree| before.is_master_loading(tree));
        if let Ok(tree) = &tree {
            // An old worker that hangs keeps taking connections beside the new ones.
            hung_workers.kill_if_overdue(tree, before);
        }
        let logged_errors = before.log.poll_of(master_pid);
        if let Some(failure) = find_init_failure(&logged_errors) {
            return Err(failure);
        }
        first_lua_error = first_lua_error.or_else(|| find_runtime_error(&logged_errors));

        // Ask Kong only when all workers are new. Until then, an old worker could answer.
        let failure = match tree.and_then(|tree| check_workers_replaced(node, before, tree)) {
            Err(not_replaced) => not_replaced,
            Ok((tree, settings)) => {
                match check_new_workers(node, wanted, before, &settings, &tree).await {
                    Ok(()) => return conclude_proof(node, wanted, before, &tree).await,
                    Err(failure) => {
                        // If a new plugin server has exited, report that at once instead.
                        before.check_no_server_has_exited()?;
                        failure
                    }
                }
            }
        };

        if failure.code == Code::ADMIN_API_BROKEN {
            api_broken_since.get_or_insert_with(Instant::now);
        } else {
            api_broken_since = None;
        }
        let stays_broken = api_broken_since.is_some_and(|since| since.elapsed() > BROKEN_AFTER);
        if is_permanent(&failure.code) || stays_broken || Instant::now() > deadline {
            let latest_errors = before.log.poll_of(master_pid);
            return Err(prefer_logged_cause(
                failure,
                first_lua_error,
                &latest_errors,
            ));
        }

        if is_master_loading {
            // No new worker exists yet that could wait for the database.
            database_checked_at = Instant::now();
            tokio::time::sleep(POLL_WHILE_LOADING).await;
            continue;
        }
        if database_checked_at.elapsed() > DATABASE_CHECK_INTERVAL {
            if let Some(outage) = find_outage_while_starting(node).await {
                return Err(outage);
            }
            database_checked_at = Instant::now();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Records the proof, unless its own requests made Kong log an error or a plugin server exit.
async fn conclude_proof(
    node: &KongNode,
    wanted: &WantedPlugins,
    before: &mut BeforeReload,
    tree: &ProcessTree,
) -> Result<(), Failure> {
    if let Some(failure) = find_init_failure(&before.log.poll_of(tree.master.pid)) {
        return Err(failure);
    }
    before.check_no_server_has_exited()?;
    node.state_file.record_proof(tree, wanted)?;

    // Kong's control plane, or a tool that uses `POST /config`, may send a configuration as soon as
    // the change has ended. One worker receives it, and tells the others through Kong's event
    // broker. A new worker that is not connected to the broker yet may miss it, so wait for that.
    if let Ok(settings) = node.read_prepared_cached()
        && (settings.role() == KongRole::DataPlane || is_posted(node, &settings))
    {
        event_broker::wait_until_connected(tree).await;
    }
    Ok(())
}

/// Checks that new workers have replaced all old ones. Returns them, with the settings that they
/// have loaded.
fn check_workers_replaced(
    node: &KongNode,
    before: &BeforeReload,
    tree: ProcessTree,
) -> Result<(ProcessTree, KongEnv), Failure> {
    if tree.master == before.tree.master && before.restarts {
        let message = "Kong's old master process still runs after the restart";
        return Err(Failure::new(Code::RESTART_FAILED, message));
    }
    if tree.master != before.tree.master && !before.restarts {
        let message = "the master process ended during the reload, and another one runs now";
        return Err(Failure::new(Code::KONG_RESTARTED, message));
    }

    // Check the processes first, so that polls read no settings while old workers still serve.
    before.check_handover_finished(&tree)?;

    let settings = node.read_prepared()?;
    let expected = settings.worker_processes().unwrap_or(before.worker_count());
    check_worker_set(&tree, expected, |worker| before.is_new(worker))?;
    Ok((tree, settings))
}

/// Checks the new workers' plugins and files, and that the reload has not made Kong unready.
async fn check_new_workers(
    node: &KongNode,
    wanted: &WantedPlugins,
    before: &BeforeReload,
    settings: &KongEnv,
    tree: &ProcessTree,
) -> Result<(), Failure> {
    check_loaded_plugins(node, wanted, settings, tree).await?;
    check_posted_config_loads(node, settings, wanted).await?;
    check_files(node, wanted, settings, tree)?;
    let readiness = readiness(node, settings).await;
    judge_readiness(node, readiness, before, settings)
}

/// Fails if the reload may be why Kong is not ready. `readiness` is `None` without an answer.
fn judge_readiness(
    node: &KongNode,
    readiness: Option<KongReadiness>,
    before: &BeforeReload,
    settings: &KongEnv,
) -> Result<(), Failure> {
    match readiness {
        Some(KongReadiness::NotReady(reason)) => {
            // The same reason as before is not the fault of this reload, unless it says that a
            // reload is unfinished.
            let predates_reload = !is_reload_unfinished(&reason)
                && before.readiness == Some(KongReadiness::NotReady(reason.clone()));
            if predates_reload || is_unrelated_to_reload(&reason) {
                return Ok(());
            }
            Err(not_ready(&reason))
        }
        // No answer is a failure only if this Kong has a Status API.
        None if node.status_api(settings).is_some() => {
            let no_answer = Failure::new(Code::NOT_READY, "the Status API does not answer");
            Err(node.database_outage.ongoing().unwrap_or(no_answer))
        }
        Some(KongReadiness::Ready | KongReadiness::Unknown) | None => Ok(()),
    }
}

/// Whether waiting cannot fix this failure of the proof.
fn is_permanent(code: &Code) -> bool {
    matches!(
        code,
        Code::KONG_DOWN
            | Code::KONG_RESTARTED
            | Code::IN_USE_NOT_ENABLED
            | Code::DATABASE_UNREACHABLE
    ) || resolve::FAILURES.contains(code)
}

/// Replaces `failure`, which names a symptom, with its cause if Kong has logged one.
fn prefer_logged_cause(
    failure: Failure,
    earlier_lua_error: Option<KongText>,
    latest_errors: &[LoggedError],
) -> Failure {
    if let Some(cause) = find_init_failure(latest_errors) {
        return cause;
    }
    match earlier_lua_error.or_else(|| find_runtime_error(latest_errors)) {
        Some(message) if failure.code == Code::ADMIN_API_BROKEN => {
            Failure::new(Code::ADMIN_API_BROKEN, quote(&message))
        }
        _ => failure,
    }
}

/// Whether Kong is not ready for a reason that a reload cannot change and should not wait for.
fn is_unrelated_to_reload(reason: &str) -> bool {
    reason.contains(phrases::NO_CONFIGURATION) || reason.contains(phrases::DRAINING)
}
