//! Makes the running Kong load the files that `kong prepare` has rendered: by a signal, by
//! `kong reload`, or by a restart.
//!
//! The agent first replaces the processes of plugins in Go, and records Kong's state. It then sends
//! SIGHUP itself where that is safe, because `kong reload` renders everything again. `prove.rs`
//! compares the result with the recorded state.

use std::path::Path;

use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::installation::cli::CommandOutput;
use kctl_kong::logs::error_log::ErrorLog;
use kctl_kong::logs::kong_messages;
use kctl_kong::phrases;
use kctl_kong::process::{self, ProcessTree};
use kctl_kong::servers::ReleaseServer;
use kctl_net::timeline::StepSpan;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::spec::{ConfigHome, Failure, Purpose, StepWord};
use kctl_reconcile::gateway::ProgressCallback;
use kctl_reconcile::wanted::WantedPlugins;

use self::ReloadFailure::{NotSent, Sent};
use super::enact::Changer;
use super::prove::after_reload::prove_reload;
use super::prove::before_reload::BeforeReload;
use super::restart::restart;
use crate::health::database::recheck_known_outage;
use crate::health::{recent_readiness, unless_unresponsive};
use crate::node::KongNode;
use crate::render::KongCommand;
use crate::render::prepare::fault_point;

/// How an unproven reload ended.
pub(super) enum ReloadFailure {
    /// No HUP was sent.
    NotSent(Failure),
    /// A HUP was sent, or may have been.
    Sent(Failure),
}

impl ReloadFailure {
    pub(super) fn into_failure(self) -> Failure {
        match self {
            Self::NotSent(failure) | Self::Sent(failure) => failure,
        }
    }
}

impl Changer {
    /// Reloads or restarts Kong, and proves the result. `new_releases` are the releases in Go that
    /// this change adds: if one of their servers exits, the proof fails.
    pub(super) async fn reload(
        &self,
        wanted: &WantedPlugins,
        new_releases: &[Digest],
        purpose: Purpose,
        command: &KongCommand,
        progress: ProgressCallback<'_>,
    ) -> Result<(), ReloadFailure> {
        let mut new_servers = self
            .servers
            .renew(purpose, command)
            .await
            .map_err(NotSent)?;
        new_servers.retain(|server| new_releases.contains(&server.digest));

        let outcome = signal_and_prove(&self.node, wanted, &new_servers, command, progress).await;
        if !matches!(outcome, Err(NotSent(_))) {
            self.notices.lock().reloads += 1;
        }
        outcome
    }
}

async fn signal_and_prove(
    node: &KongNode,
    wanted: &WantedPlugins,
    new_servers: &[ReleaseServer],
    command: &KongCommand,
    progress: ProgressCallback<'_>,
) -> Result<(), ReloadFailure> {
    let prepared = node.read_prepared().map_err(NotSent)?;
    let tree = node.running_processes().map_err(NotSent)?;

    // During an outage of the database, `signal_master` runs `kong reload`, which checks it. Before
    // Kong 3, that command has no such check. A restart would leave Kong down.
    if let Some(outage) = recheck_known_outage(node).await
        && (node.must_restart() || prepared.dialect.version.major_minor() < (3, 0))
    {
        return Err(NotSent(outage));
    }

    // Compare with the last proof now, because `record_state_before` deletes it.
    let unloads_a_release = node.state_file.snapshot().unloads_a_release(wanted);
    let mut before = record_state_before(node, wanted, new_servers, command, &prepared, tree)
        .await
        .map_err(NotSent)?;

    progress(StepWord::Reloading);
    let _span = StepSpan::begin("reload");
    if node.must_restart() {
        before.restarts = true;
        // If this agent ends before Kong is up again, the next agent starts Kong.
        node.state_file.record_restart().map_err(NotSent)?;
        restart(node, command, &prepared).await.map_err(Sent)?;
    } else {
        // Broken workers, or the release that is being replaced, may be harming clients.
        let is_urgent = before.has_crash_or_stall || unloads_a_release;
        signal_master(node, command, &prepared, &before.tree, is_urgent).await?;
    }

    // Kong may still reject the configuration, so only the proof decides.
    progress(StepWord::Proving);
    prove_reload(node, wanted, &mut before).await.map_err(Sent)
}

/// Sends SIGHUP to Kong's master: directly if that is enough, and otherwise with `kong reload`.
async fn signal_master(
    node: &KongNode,
    command: &KongCommand,
    prepared: &KongEnv,
    tree: &ProcessTree,
    is_urgent: bool,
) -> Result<(), ReloadFailure> {
    // Tests inject failures at the fault points.
    fault_point("kong.reload", "before").map_err(NotSent)?;
    let may_signal_directly = is_signal_enough(node, prepared, tree, is_urgent).await;
    let was_signal_delivered = may_signal_directly && tree.send_sighup();
    if !was_signal_delivered {
        run_reload(node, command, prepared, tree)
            .await
            .map_err(NotSent)?;
    }
    fault_point("kong.reload", "done").map_err(Sent)
}

/// Captures Kong's state before the signal, and records the reload on disk with the ends of the
/// logs. The proof then reads only newer lines, even after a crash of the agent.
async fn record_state_before(
    node: &KongNode,
    wanted: &WantedPlugins,
    new_servers: &[ReleaseServer],
    command: &KongCommand,
    prepared: &KongEnv,
    tree: ProcessTree,
) -> Result<BeforeReload, Failure> {
    let log_ends = ErrorLog::from_now(&prepared.error_logs(node.prefix()));
    let proven_link_dir = node.last_proven_plugins().link_dir;
    // The readiness stays unknown if Kong's workers do not answer.
    let readiness = unless_unresponsive(node, prepared, recent_readiness(node, prepared))
        .await
        .flatten();
    // Clear the cached readiness, so that the next check asks Kong again.
    node.health.lock().ready_at = None;
    let has_crash_or_stall = node.health.lock().has_crash_or_stall();

    node.state_file.record_reload(
        &tree,
        proven_link_dir,
        wanted.link_dir.clone(),
        log_ends.marks(),
        command.cli.template_path(),
    )?;
    Ok(BeforeReload {
        at: process::ticks_now(),
        readiness,
        // This starts at `log_ends` too, but ignores the workers that the reload replaces.
        log: node.state_file.snapshot().log_of(&tree),
        tree,
        restarts: false,
        has_crash_or_stall,
        new_servers: new_servers
            .iter()
            .map(|server| (server.clone(), server.exits().count))
            .collect(),
    })
}

/// Runs `kong reload`, which renders everything a second time before it sends the HUP. An error
/// means that it sent none.
async fn run_reload(
    node: &KongNode,
    command: &KongCommand,
    prepared: &KongEnv,
    tree: &ProcessTree,
) -> Result<(), Failure> {
    let prefix = node.prefix().to_string_lossy();
    let mut environment = command.environment.clone();
    if let Some(file) = prepared.get("declarative_config") {
        // A reload without this variable would make Kong forget the file for good.
        environment.insert("KONG_DECLARATIVE_CONFIG".into(), file.to_owned());
    }

    let args = ["reload", "-p", &prefix];
    let timeout = node.limits.command;
    match command.cli.run(&args, &environment, timeout).await {
        Ok(output) if output.succeeded() => Ok(()),
        Ok(output) => Err(explain_reload_failure(node.prefix(), &output, tree)),
        // The command may have been stopped before or after it sent the signal. Only the
        // processes show which.
        Err(failure) if failure.code == Code::KONG_HANGS => {
            tracing::warn!(%failure, "checking whether `kong reload` sent the signal");
            Ok(())
        }
        Err(failure) => Err(failure),
    }
}

/// Why `kong reload` sent no signal to the master of `tree`.
fn explain_reload_failure(prefix: &Path, output: &CommandOutput, tree: &ProcessTree) -> Failure {
    let kong_message = output.error_message();
    if !kong_message.contains(phrases::NGINX_NOT_RUNNING) {
        let code = if kong_messages::is_about_database(&kong_message) {
            Code::DATABASE_UNREACHABLE
        } else {
            Code::RELOAD_FAILED
        };
        return Failure::new(code, output.failure_reason());
    }
    let does_master_still_run =
        ProcessTree::of(prefix).is_some_and(|now| now.master == tree.master && !now.is_quitting());
    if !does_master_still_run {
        return Failure::new(Code::KONG_DOWN, output.failure_reason());
    }

    // The master runs. Kong also reports "nginx not running" if it cannot find the master, or
    // may not signal it.
    let message = format!(
        "Kong runs, but `kong reload` cannot signal its master; {} must hold {}: {}",
        prefix.join("pids/nginx.pid").display(),
        tree.master.pid,
        output.failure_reason()
    );
    Failure::new(Code::RELOAD_FAILED, message)
}

/// Whether the agent may send SIGHUP itself, instead of running `kong reload`.
///
/// That command also checks the pid file and the database, so the agent makes the same checks.
/// An urgent reload skips the pid file, and assumes that the database is up unless an outage is
/// known.
async fn is_signal_enough(
    node: &KongNode,
    prepared: &KongEnv,
    tree: &ProcessTree,
    is_urgent: bool,
) -> bool {
    let recorded_pid = process::pid_file(node.prefix()).map(|(_, pid)| pid);
    if !is_urgent && recorded_pid != Some(tree.master.pid) {
        return false;
    }
    if prepared.home() != ConfigHome::Database {
        // Before Kong 3, only the command carries a declarative configuration over.
        return prepared.dialect.version.major_minor() >= (3, 0);
    }
    // Without one of Kong's APIs, the agent cannot watch the database.
    let Some(api) = node.admin_or_status_api(prepared) else {
        return false;
    };
    node.database_outage.ongoing().is_none() && (is_urgent || api.check_database().await.is_ok())
}
