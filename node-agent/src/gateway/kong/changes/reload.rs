//! Makes the running Kong load its prepared configuration: by a signal, by `kong reload`, or by a restart.

use std::path::PathBuf;
use std::sync::atomic::Ordering;

use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::spec::{ConfigHome, Failure, Purpose, StepWord};

use super::enact::passed;
use super::prove::ReloadBaseline;
use crate::gateway::conf::effective::Environment;
use crate::gateway::conf::kong_env::KongEnv;
use crate::gateway::installation::cli::{Cli, CommandOutput};
use crate::gateway::kong::Kong;
use crate::gateway::logs::error_log::ErrorLog;
use crate::gateway::logs::kong_messages;
use crate::gateway::process::{self, ProcessTree};
use crate::gateway::{Progress, WantedPlugins};
use crate::servers::Server;

/// How an unproven reload ended.
pub(super) enum ReloadFailure {
    /// No HUP was sent.
    NotSent(Failure),
    /// A HUP was sent, or may have been.
    Sent(Failure),
}

impl Kong {
    /// Sends the HUP, or restarts Kong, and proves the result. An exit of the server of one of the `new_releases` fails the proof.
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
            .map_err(ReloadFailure::NotSent)?;
        new_servers.retain(|server| new_releases.contains(&server.digest));

        let outcome = self
            .signal_and_prove(wanted, &new_servers, cli, environment, progress)
            .await;
        if !matches!(outcome, Err(ReloadFailure::NotSent(_))) {
            self.reloads.fetch_add(1, Ordering::Relaxed);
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
        let prepared = self.prepared().map_err(ReloadFailure::NotSent)?;
        let tree = self.running().map_err(ReloadFailure::NotSent)?;

        // Before Kong 3, `kong reload` does not check the database. A restart would leave Kong down.
        if let Some(outage) = self.confirm_outage().await
            && (self.restarts() || prepared.dialect.version.line() < (3, 0))
        {
            return Err(ReloadFailure::NotSent(outage));
        }

        // Mark the log and record the reload before the signal.
        // The proof, even after a crash, reads only newer log lines.
        let log = ErrorLog::from_now(&prepared.error_logs(self.prefix()));
        let earlier: Option<PathBuf> = self
            .record
            .memory()
            .proof
            .and_then(|proof| proof.wanted.link_dir);
        let readiness = self
            .unless_unresponsive(&prepared, self.recent_readiness(&prepared))
            .await
            .flatten();
        *self.ready_at.lock() = None;
        let ends_distress = self.is_in_distress();
        let may_end_harm = ends_distress || self.record.memory().ends_a_release(wanted);
        self.record
            .sending(
                &tree,
                earlier,
                wanted.link_dir.clone(),
                log.marks(),
                cli.template_path(),
            )
            .map_err(ReloadFailure::NotSent)?;
        let mut before = ReloadBaseline {
            at: process::ticks_now(),
            readiness,
            log: self.record.memory().log_of(&tree),
            tree,
            restarts: false,
            ends_distress,
            new_servers: new_servers
                .iter()
                .map(|server| (server.clone(), server.exits().count))
                .collect(),
        };

        progress(StepWord::Reloading);
        if self.restarts() {
            before.restarts = true;
            // If this agent ends before Kong is up again, the next agent starts Kong.
            self.record.restarting().map_err(ReloadFailure::NotSent)?;
            self.restart(cli, &prepared, environment)
                .await
                .map_err(ReloadFailure::Sent)?;
            progress(StepWord::Proving);
            return self
                .prove(wanted, &mut before)
                .await
                .map_err(ReloadFailure::Sent);
        }

        passed("kong.reload", "before").map_err(ReloadFailure::NotSent)?;
        if !(self
            .signal_suffices(&prepared, &before.tree, may_end_harm)
            .await
            && before.tree.hang_up())
        {
            self.run_reload(cli, &prepared, environment, &before.tree)
                .await
                .map_err(ReloadFailure::NotSent)?;
        }

        // Kong may reject the configuration after either, so only the proof decides.
        passed("kong.reload", "done").map_err(ReloadFailure::Sent)?;
        progress(StepWord::Proving);
        self.prove(wanted, &mut before)
            .await
            .map_err(ReloadFailure::Sent)
    }

    /// Runs `kong reload`, which renders everything a second time before it sends the HUP. An error means that it sent none.
    async fn run_reload(
        &self,
        cli: &Cli,
        prepared: &KongEnv,
        environment: &Environment,
        tree: &ProcessTree,
    ) -> Result<(), Failure> {
        let prefix = self.prefix().to_string_lossy();
        let mut environment = environment.clone();
        if let Some(file) = prepared.get("declarative_config") {
            // A reload without this variable would make Kong forget the file for good.
            environment.insert("KONG_DECLARATIVE_CONFIG".into(), file.to_owned());
        }

        match cli
            .run(
                &["reload", "-p", &prefix],
                &environment,
                self.limits.command,
            )
            .await
        {
            Ok(ended) if ended.succeeded() => Ok(()),
            Ok(ended) => Err(self.not_reloaded(&ended, tree)),
            // The command may have been stopped before or after it sent the signal. Only the processes show which.
            Err(failure) if failure.code == Code::KONG_HANGS => {
                tracing::warn!(%failure, "checking whether `kong reload` sent the signal");
                Ok(())
            }
            Err(failure) => Err(failure),
        }
    }

    /// Why `kong reload` sent no signal to the master of `tree`.
    fn not_reloaded(&self, ended: &CommandOutput, tree: &ProcessTree) -> Failure {
        let words = ended.words();
        if !words.contains("nginx not running") {
            let is_database = kong_messages::is_about_database(&words);
            let code = if is_database {
                Code::DATABASE_UNREACHABLE
            } else {
                Code::RELOAD_FAILED
            };
            return Failure::new(code, ended.quoted());
        }
        if ProcessTree::of(self.prefix())
            .is_none_or(|now| now.master != tree.master || now.is_quitting())
        {
            return Failure::new(Code::KONG_DOWN, ended.quoted());
        }

        // Kong says the same of a master that it cannot find or may not signal.
        let message = format!(
            "Kong runs, but `kong reload` cannot signal its master; {} must hold {}: {}",
            self.prefix().join("pids/nginx.pid").display(),
            tree.master.pid,
            ended.quoted()
        );
        Failure::new(Code::RELOAD_FAILED, message)
    }

    /// Whether a HUP after `kong prepare` does all that `kong reload` does. Before Kong 3, that command carries a declarative
    /// configuration over. It also checks the pid file, and the database, which the agent can do only through an API. A reload
    /// that may end harm waits for neither check, unless the database is known to be away.
    async fn signal_suffices(
        &self,
        prepared: &KongEnv,
        tree: &ProcessTree,
        may_end_harm: bool,
    ) -> bool {
        if !may_end_harm
            && process::pid_file(self.prefix()).is_none_or(|(_, pid)| pid != tree.master.pid)
        {
            return false;
        }
        if prepared.home() != ConfigHome::Database {
            return prepared.dialect.version.line() >= (3, 0);
        }
        match self.admin(prepared).or_else(|| self.status_api(prepared)) {
            Some(_) if self.database_outage.ongoing().is_some() => false,
            Some(api) => may_end_harm || api.check_database().await.is_ok(),
            None => false,
        }
    }
}
