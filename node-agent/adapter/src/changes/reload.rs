//! Makes the running Kong load its prepared configuration: by a signal, by `kong reload`, or by a
//! restart.
//!
//! The agent first replaces the plugin servers and records a baseline. It then sends SIGHUP itself
//! where that is safe, because `kong reload` renders everything again. `prove.rs` judges the
//! result.
//!
//! The *prepared* configuration is the output of `kong prepare`. The *baseline* is the state of
//! Kong before the signal, and the *proof* is the check afterwards that new workers run the wanted
//! plugins. Plugin servers are the processes that run plugins written in Go.

use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::environment::Environment;
use kctl_kong::installation::cli::{Cli, CommandOutput};
use kctl_kong::logs::error_log::ErrorLog;
use kctl_kong::logs::kong_messages;
use kctl_kong::phrases;
use kctl_kong::process::{self, ProcessTree};
use kctl_kong::servers::Server;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::spec::{ConfigHome, Failure, Purpose, StepWord};
use kctl_reconcile::gateway::Progress;
use kctl_reconcile::wanted::WantedPlugins;

use self::ReloadFailure::{NotSent, Sent};
use super::conf_files::fault_point;
use super::prove::ReloadBaseline;
use crate::Kong;
use crate::health::database::recheck_known_outage;
use crate::health::{recent_readiness, unless_unresponsive};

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

impl Kong {
    /// Reloads or restarts Kong, and proves the result. `new_releases` are the releases in Go that
    /// this change adds: if one of their servers exits, the proof fails.
    pub(super) async fn reload(
        &self,
        wanted: &WantedPlugins,
        new_releases: &[Digest],
        purpose: Purpose,
        cli: &Cli,
        environment: &Environment,
        progress: Progress<'_>,
    ) -> Result<(), ReloadFailure> {
        let mut new_servers = self
            .renew_servers(purpose, cli, environment)
            .await
            .map_err(NotSent)?;
        new_servers.retain(|server| new_releases.contains(&server.digest));

        let outcome = self
            .signal_and_prove(wanted, &new_servers, cli, environment, progress)
            .await;
        if !matches!(outcome, Err(NotSent(_))) {
            self.changes.count_reload();
        }
        outcome
    }

    async fn signal_and_prove(
        &self,
        wanted: &WantedPlugins,
        new_servers: &[Server],
        cli: &Cli,
        environment: &Environment,
        progress: Progress<'_>,
    ) -> Result<(), ReloadFailure> {
        let prepared = self.node.read_prepared().map_err(NotSent)?;
        let tree = self.node.running_processes().map_err(NotSent)?;

        self.check_database_before_reload(&prepared)
            .await
            .map_err(NotSent)?;

        // Compare with the last proof now, because `record_baseline` deletes it.
        let unloads_a_release = self.node.state_file.snapshot().ends_a_release(wanted);
        let mut baseline = self
            .record_baseline(wanted, new_servers, cli, &prepared, tree)
            .await
            .map_err(NotSent)?;

        progress(StepWord::Reloading);
        if self.node.must_restart() {
            baseline.restarts = true;
            // If this agent ends before Kong is up again, the next agent starts Kong.
            self.node.state_file.record_restart().map_err(NotSent)?;
            self.restart(cli, &prepared, environment)
                .await
                .map_err(Sent)?;
        } else {
            // Broken workers, or the release that is being replaced, may be harming clients.
            let is_urgent = baseline.has_broken_workers || unloads_a_release;
            self.signal_master(cli, &prepared, environment, &baseline.tree, is_urgent)
                .await?;
        }

        // Kong may still reject the configuration, so only the proof decides.
        progress(StepWord::Proving);
        self.prove_reload(wanted, &mut baseline).await.map_err(Sent)
    }

    /// Fails during a known outage of the database, unless `kong reload` will check that itself.
    async fn check_database_before_reload(&self, prepared: &KongEnv) -> Result<(), Failure> {
        let Some(outage) = recheck_known_outage(&self.node).await else {
            return Ok(());
        };
        // A restart would leave Kong down. Before Kong 3, `kong reload` has no such check.
        if self.node.must_restart() || prepared.dialect.version.major_minor() < (3, 0) {
            return Err(outage);
        }
        // During an outage, `signal_master` runs `kong reload`, which then checks the database.
        Ok(())
    }

    /// Sends SIGHUP to Kong's master: directly if that is enough, and otherwise with `kong reload`.
    async fn signal_master(
        &self,
        cli: &Cli,
        prepared: &KongEnv,
        environment: &Environment,
        tree: &ProcessTree,
        is_urgent: bool,
    ) -> Result<(), ReloadFailure> {
        // Tests inject failures at the fault points.
        fault_point("kong.reload", "before").map_err(NotSent)?;
        let may_signal_directly = self.is_signal_enough(prepared, tree, is_urgent).await;
        let was_signal_delivered = may_signal_directly && tree.send_sighup();
        if !was_signal_delivered {
            self.run_reload(cli, prepared, environment, tree)
                .await
                .map_err(NotSent)?;
        }
        fault_point("kong.reload", "done").map_err(Sent)
    }

    /// Captures Kong's state before the signal, and records the reload on disk with the ends of the
    /// logs. The proof then reads only newer lines, even after a crash of the agent.
    async fn record_baseline(
        &self,
        wanted: &WantedPlugins,
        new_servers: &[Server],
        cli: &Cli,
        prepared: &KongEnv,
        tree: ProcessTree,
    ) -> Result<ReloadBaseline, Failure> {
        let log_ends = ErrorLog::from_now(&prepared.error_logs(self.node.prefix()));
        let last_proof = self.node.state_file.snapshot().proof;
        let proven_link_dir = last_proof.and_then(|proof| proof.wanted.link_dir);
        // The readiness stays unknown if Kong's workers do not answer.
        let readiness =
            unless_unresponsive(&self.node, prepared, recent_readiness(&self.node, prepared))
                .await
                .flatten();
        // Clear the cached readiness, so that the next check asks Kong again.
        self.node.health.lock().ready_at = None;
        let has_broken_workers = self.node.health.lock().has_broken_workers();

        self.node.state_file.record_reload(
            &tree,
            proven_link_dir,
            wanted.link_dir.clone(),
            log_ends.marks(),
            cli.template_path(),
        )?;
        Ok(ReloadBaseline {
            at: process::ticks_now(),
            readiness,
            // This starts at `log_ends` too, but ignores the workers that the reload replaces.
            log: self.node.state_file.snapshot().log_of(&tree),
            tree,
            restarts: false,
            has_broken_workers,
            new_servers: new_servers
                .iter()
                .map(|server| (server.clone(), server.exits().count))
                .collect(),
        })
    }

    /// Runs `kong reload`, which renders everything a second time before it sends the HUP. An error
    /// means that it sent none.
    async fn run_reload(
        &self,
        cli: &Cli,
        prepared: &KongEnv,
        environment: &Environment,
        tree: &ProcessTree,
    ) -> Result<(), Failure> {
        let prefix = self.node.prefix().to_string_lossy();
        let mut environment = environment.clone();
        if let Some(file) = prepared.get("declarative_config") {
            // A reload without this variable would make Kong forget the file for good.
            environment.insert("KONG_DECLARATIVE_CONFIG".into(), file.to_owned());
        }

        let args = ["reload", "-p", &prefix];
        match cli.run(&args, &environment, self.node.limits.command).await {
            Ok(output) if output.succeeded() => Ok(()),
            Ok(output) => Err(self.explain_reload_failure(&output, tree)),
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
    fn explain_reload_failure(&self, output: &CommandOutput, tree: &ProcessTree) -> Failure {
        let kong_message = output.error_message();
        if !kong_message.contains(phrases::NGINX_NOT_RUNNING) {
            let is_database = kong_messages::is_about_database(&kong_message);
            let code = if is_database {
                Code::DATABASE_UNREACHABLE
            } else {
                Code::RELOAD_FAILED
            };
            return Failure::new(code, output.failure_reason());
        }
        let does_master_still_run = ProcessTree::of(self.node.prefix())
            .is_some_and(|now| now.master == tree.master && !now.is_quitting());
        if !does_master_still_run {
            return Failure::new(Code::KONG_DOWN, output.failure_reason());
        }

        // The master runs. Kong also reports "nginx not running" if it cannot find the master, or
        // may not signal it.
        let message = format!(
            "Kong runs, but `kong reload` cannot signal its master; {} must hold {}: {}",
            self.node.prefix().join("pids/nginx.pid").display(),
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
        &self,
        prepared: &KongEnv,
        tree: &ProcessTree,
        is_urgent: bool,
    ) -> bool {
        if !is_urgent && !self.has_valid_pid_file(tree) {
            return false;
        }
        if prepared.home() != ConfigHome::Database {
            // Before Kong 3, only the command carries a declarative configuration over.
            return prepared.dialect.version.major_minor() >= (3, 0);
        }
        self.can_vouch_for_database(prepared, is_urgent).await
    }

    fn has_valid_pid_file(&self, tree: &ProcessTree) -> bool {
        process::pid_file(self.node.prefix()).is_some_and(|(_, pid)| pid == tree.master.pid)
    }

    /// Whether the agent's own check of the database can replace that of `kong reload`. For an
    /// urgent reload, it is enough that no outage is known.
    async fn can_vouch_for_database(&self, prepared: &KongEnv, is_urgent: bool) -> bool {
        // Without one of Kong's APIs, the agent cannot watch the database, so it never vouches.
        let Some(api) = self.node.admin_or_status_api(prepared) else {
            return false;
        };
        if self.node.database_outage.ongoing().is_some() {
            return false;
        }
        is_urgent || api.check_database().await.is_ok()
    }
}
