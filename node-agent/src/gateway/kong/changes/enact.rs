//! Changes the running Kong, and rolls it back: edit, prepare, reload, prove.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::Ordering;

use kctl_conf_editor::dialect::ReloadMethod;
use kctl_conf_editor::kong_conf::ConfChange;
use kctl_conf_editor::node_conf::NodeConf;
use kctl_shared::codes::Code;
use kctl_shared::spec::{Failure, Purpose, StepWord};

use super::prove::ReloadBaseline;
use super::reload::ReloadFailure;
use crate::durable::{self, ensure_free};
use crate::gateway::adapter_state::PendingEdit;
use crate::gateway::conf::effective::{self, Environment};
use crate::gateway::conf::file::ConfFile;
use crate::gateway::conf::kong_env::KongEnv;
use crate::gateway::installation::cli::Cli;
use crate::gateway::kong::Kong;
use crate::gateway::kong::entities::memory_only::IfBroken;
use crate::gateway::logs::error_log::ErrorLog;
use crate::gateway::process::ProcessTree;
use crate::gateway::{EnactError, Progress, WantedPlugins};

/// How often an edit of kong.conf is tried while another program writes the file.
const EDIT_TRIES: usize = 3;
/// Bytes for the files that one reload writes. Other changes keep much more free, so that the way back finds them.
const ROOM_TO_GO_BACK: u64 = 256 << 10;

impl Kong {
    pub(super) async fn enact_now(
        &self,
        wanted: &WantedPlugins,
        before: &WantedPlugins,
        purpose: Purpose,
        progress: Progress<'_>,
    ) -> Result<(), EnactError> {
        // A repair may need no more than this. If it fails, the agent tries again, a limited number of times.
        if wanted == before {
            self.start_servers(wanted)
                .await
                .map_err(EnactError::Waiting)?;
        }
        if self.proven_soon(wanted).await.is_ok() {
            return Ok(());
        }

        // Run the checks before the first change, so that a failed one leaves nothing to roll back.
        let waiting = EnactError::Waiting;
        let refused = EnactError::Refused;
        let tree = self.running().map_err(waiting)?;
        let prepared = self.prepared().map_err(refused)?;
        let change = self.change_for(wanted);
        let (conf, edited) = self.edited(&change).map_err(refused)?;
        let room = if purpose.goes_back() {
            ROOM_TO_GO_BACK
        } else {
            durable::HEADROOM
        };
        ensure_free(&[self.prefix(), &self.config.state_dir], room).map_err(refused)?;
        self.can_be_restarted(&prepared, Some(&tree))
            .map_err(refused)?;
        effective::check_directives(&conf, &prepared, &self.ours, &self.explained(wanted))
            .map_err(refused)?;
        effective::check_nginx(&conf, &prepared, &self.own_nginx(&conf, wanted))
            .map_err(refused)?;
        effective::check_servers(&conf, &prepared, wanted).map_err(refused)?;
        let names = self.names(&edited).map_err(refused)?;
        self.posted_allows(&prepared, &names, IfBroken::Wait)
            .await
            .map_err(waiting)?;
        let clear = self.nothing_in_the_way(&prepared, &tree, &names);
        let clear = async {
            if wanted == before {
                clear.await
            } else {
                self.check_if_responsive(&prepared, &names, clear).await
            }
        };
        let (repointing, clear) =
            tokio::join!(self.repointing(&conf, &edited, &prepared, &tree), clear);
        clear.map_err(waiting)?;
        let kept = self.reload_keeps_entities(&prepared, &wanted.unlisted);
        self.check_if_responsive(&prepared, &names, kept)
            .await
            .map_err(refused)?;
        let cli = self.cli(Some(&tree)).map_err(refused)?;
        let environment = self
            .environment(&cli, &edited, &prepared, wanted, Some(tree.master))
            .await
            .map_err(refused)?;
        self.keeps_nginx_conf(&cli, &tree).map_err(refused)?;
        self.note_start(
            before.listed.is_empty() && !wanted.listed.is_empty(),
            Some(&tree),
        );

        progress(StepWord::Configuring);
        self.start_servers(wanted).await.map_err(refused)?;
        let mut new_releases: Vec<_> = wanted.in_go().map(|(_, release)| release.digest).collect();
        new_releases.retain(|digest| before.in_go().all(|(_, release)| release.digest != *digest));

        // Migrate before kong.conf names the release, so that a Kong that starts in between finds the plugin's tables.
        // The release of a rescue has run on this database, and the open migrations of others must not hold it up.
        if purpose != Purpose::Rescue {
            self.migrate(wanted, before, &edited, &cli, &environment)
                .await
                .map_err(unchanged)?;
        }
        self.write_and_refit(&change, wanted).map_err(refused)?;
        let repointing = repointing.filter(|_| self.conf().is_ok_and(|now| now.text == edited));
        let is_repointed = repointing.is_some_and(|repointing| self.repoint(&repointing));
        if !is_repointed && let Err(failure) = self.prepare(&cli, &environment).await {
            self.restore_files(before, &cli, &environment).await;
            return Err(refused(failure));
        }

        // Only the files differed. Now they match the running Kong again.
        if self.proven_now(wanted).await.is_ok() {
            return Ok(());
        }

        // Preparing may take seconds, in which another configuration may have been posted.
        if let Err(failure) = self.posted_allows(&prepared, &names, IfBroken::Wait).await {
            self.restore_files(before, &cli, &environment).await;
            return Err(waiting(failure));
        }

        // Before the signal, restoring the files is enough.
        // After it, Kong may run the change and needs a full rollback.
        let reload = || self.reload(wanted, &new_releases, purpose, &cli, &environment, progress);
        let reloading = async {
            if wanted == before {
                reload().await
            } else {
                self.reload_through_outages(wanted, reload).await
            }
        };
        let reloaded = tokio::select! {
            biased;
            reloaded = reloading => reloaded,
            // The proof only reads, so it can be dropped.
            () = self.proof_given_up.notified() => {
                self.reloads.fetch_add(1, Ordering::Relaxed);
                Err(ReloadFailure::Sent(Failure::new(Code::SUPERSEDED, "the change was taken back during its proof")))
            }
        };
        match reloaded {
            Ok(()) => Ok(()),
            Err(ReloadFailure::NotSent(failure)) => {
                self.restore_files(before, &cli, &environment).await;
                Err(unchanged(failure))
            }
            // A repair has nothing to roll back to. The agent tries again, a limited number of times.
            Err(ReloadFailure::Sent(failure)) if wanted == before => Err(waiting(failure)),
            Err(ReloadFailure::Sent(failure)) => {
                progress(StepWord::RollingBack);
                match self.roll_back_now(before, progress).await {
                    // The plugin was posted during the reload. A later configuration may be without it again.
                    Ok(())
                        if failure.code == Code::IN_USE_NOT_ENABLED
                            && self.is_posted(&prepared) =>
                    {
                        Err(waiting(failure))
                    }
                    Ok(()) => Err(EnactError::RolledBack(failure)),
                    Err(hindered) => {
                        let message = format!(
                            "the rollback is waiting ({hindered}); the change failed: {}",
                            failure.message
                        );
                        Err(EnactError::RollbackPending(Failure { message, ..failure }))
                    }
                }
            }
        }
    }

    pub(super) async fn roll_back_now(
        &self,
        before: &WantedPlugins,
        progress: Progress<'_>,
    ) -> Result<(), Failure> {
        if self.proven_soon(before).await.is_ok() {
            return Ok(());
        }

        let change = self.rollback_change(before);
        let prepared = self.prepared()?;
        let tree = ProcessTree::of(self.prefix());
        let (_, edited) = self.edited(&change)?;
        let names = self.names(&edited)?;

        // A posted configuration also survives a restart, so even the files must keep a plugin that it uses.
        if tree.is_some()
            && let Err(failure) = self
                .posted_allows(&prepared, &names, IfBroken::Reload)
                .await
            && failure.code == Code::IN_USE_NOT_ENABLED
        {
            return Err(failure);
        }

        // Restore the files before requiring a running Kong, so that its next start uses the former configuration.
        let cli = self.cli(tree.as_ref())?;
        let environment = self
            .environment(
                &cli,
                &edited,
                &prepared,
                before,
                tree.as_ref().map(|t| t.master),
            )
            .await?;
        self.write_and_refit(&change, before)?;
        self.prepare(&cli, &environment).await?;
        self.start_servers(before).await?;

        if tree.is_none() && (self.restarts() || self.record.memory().stopped_by_us()) {
            // The new configuration did not start, or the agent ended before it could. Start Kong with the former one.
            progress(StepWord::Reloading);
            let log = ErrorLog::from_now(&prepared.error_logs(self.prefix()));
            let mut down = ReloadBaseline::down(log);
            self.record.restarting()?;
            self.restart(&cli, &prepared, &environment).await?;
            progress(StepWord::Proving);
            return self.prove(before, &mut down).await;
        }

        let tree = self.running()?;
        // Check first: a HUP that Kong rejects would do harm once more.
        self.posted_allows(&prepared, &names, IfBroken::Reload)
            .await?;
        self.check_if_responsive(
            &prepared,
            &names,
            self.all_in_use_are_listed(&prepared, &tree, &names),
        )
        .await?;
        match self
            .reload(before, &[], Purpose::Rescue, &cli, &environment, progress)
            .await
        {
            Ok(()) => Ok(()),
            Err(ReloadFailure::NotSent(failure) | ReloadFailure::Sent(failure)) => Err(failure),
        }
    }

    /// Names that may differ between the running Kong and kong.conf: those in `wanted`, and those of an interrupted
    /// edit by the agent.
    pub(super) fn explained(&self, wanted: &WantedPlugins) -> BTreeSet<String> {
        let ConfChange { add, remove, .. } = self.change_for(wanted);
        [add, remove, self.record.memory().unproven()]
            .into_iter()
            .flatten()
            .collect()
    }

    pub(crate) fn running(&self) -> Result<ProcessTree, Failure> {
        match ProcessTree::of(self.prefix()) {
            None => Err(Failure::new(
                Code::KONG_DOWN,
                "Kong is not running on this node; start it",
            )),
            Some(tree) if tree.stopped => Err(Failure::new(
                Code::KONG_STOPPED,
                "Kong's master process is stopped (SIGSTOP or a debugger); resume it",
            )),
            Some(tree) => Ok(tree),
        }
    }

    /// The current kong.conf, and its text with `change` applied.
    pub(super) fn edited(&self, change: &ConfChange) -> Result<(ConfFile, Vec<u8>), Failure> {
        let conf = self.conf()?;
        let edited = self.edit(&conf, change)?;
        Ok((conf, edited))
    }

    /// Returns an error for every outside condition that would make this reload fail.
    pub(super) async fn nothing_in_the_way(
        &self,
        prepared: &KongEnv,
        tree: &ProcessTree,
        names: &[String],
    ) -> Result<(), Failure> {
        self.check_certificates(prepared).await?;

        let asked = async {
            match self.admin(prepared).or_else(|| self.status_api(prepared)) {
                Some(api) => api.check_database().await,
                None => Ok(()),
            }
        };
        let (database, in_use) =
            tokio::join!(asked, self.all_in_use_are_listed(prepared, tree, names));
        database?;
        in_use
    }

    /// Checks that `names` has every plugin that an entity uses. Kong rejects any other list, and is in a worse state
    /// after such a reload.
    async fn all_in_use_are_listed(
        &self,
        prepared: &KongEnv,
        tree: &ProcessTree,
        names: &[String],
    ) -> Result<(), Failure> {
        if let Some(declared) = self.declared(prepared)? {
            let missing = &declared.names() - &prepared.dialect.expanded(names);
            return if missing.is_empty() {
                Ok(())
            } else {
                Err(in_use(&missing, &declared.place, None))
            };
        }

        let Some(api) = self.admin(prepared) else {
            return Ok(());
        };
        let root = match api.root().await {
            Ok(root) => root,
            // A broken Admin API cannot answer, and this rollback may be what repairs it.
            Err(failure)
                if matches!(
                    failure.code,
                    Code::ADMIN_API_BROKEN | Code::ADMIN_API_REFUSED
                ) =>
            {
                return Ok(());
            }
            // `kong reload` finds out whether only the workers lack the database.
            Err(failure) if failure.code == Code::DATABASE_UNREACHABLE => return Ok(()),
            Err(failure) => return Err(failure),
        };

        let bundled = names.iter().any(|name| name == "bundled");
        let dropped = self.record.memory().pending.unwrap_or_default().removed;
        let came = |name: &str| {
            (bundled && prepared.dialect.has(name))
                || (root.has_untold(name, bundled) && !dropped.contains(name))
        };
        let missing = root
            .enabled
            .iter()
            .filter(|n| !names.contains(n) && !came(n));
        let missing: BTreeSet<String> = missing.cloned().collect();
        if missing.is_empty() {
            return Ok(());
        }
        tracing::debug!(master = tree.master.pid, ?missing, "in use but not listed");
        let uses = api.uses(&missing).await.unwrap_or_default();
        Err(in_use(
            &missing,
            "an entity in Kong",
            uses.values().find_map(|objects| objects.advice()),
        ))
    }

    /// Applies the change to the current kong.conf.
    pub(super) fn write(&self, change: &ConfChange) -> Result<(), Failure> {
        let backups = self.config.state_dir.join("backup");
        for attempt in 1.. {
            let (conf, edited) = self.edited(change)?;
            if edited == conf.text && !conf.is_new {
                return Ok(());
            }

            // Record the edit and the backup before replacing the file, so that both survive a crash in between.
            let names =
                |text: &[u8]| Ok::<BTreeSet<_>, Failure>(self.names(text)?.into_iter().collect());
            let old = names(&conf.text)?;
            let new = names(&edited)?;
            let pending = PendingEdit {
                added: new.difference(&old).cloned().collect(),
                removed: old.difference(&new).cloned().collect(),
                master: ProcessTree::of(self.prefix()).map(|tree| tree.master),
            };
            let copy = conf
                .backup(&backups)
                .map_err(|error| conf.not_written(&error))?;
            let prepared =
                (self.dialect().takes != ReloadMethod::Restart).then(|| self.prepared_path());
            self.record.record_intent(
                pending,
                copy.as_deref().map(|p| (p, &*conf.text)),
                prepared.as_deref(),
            )?;

            match conf.replace(&edited) {
                Ok(()) => return Ok(()),
                Err(error) if error.code == Code::CONF_CHANGED && attempt < EDIT_TRIES => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    pub(super) fn prepared_path(&self) -> PathBuf {
        KongEnv::path(self.prefix(), &self.dialect())
    }

    /// Names that a file lists.
    fn names(&self, text: &[u8]) -> Result<Vec<String>, Failure> {
        NodeConf::parse(text, self.dialect().grammar)?.plugins()
    }

    pub(super) async fn prepare(
        &self,
        cli: &Cli,
        environment: &Environment,
    ) -> Result<(), Failure> {
        if self.dialect().takes == ReloadMethod::Restart {
            return Ok(());
        }
        // Kong deletes the old `.kong_env` before it writes the new one.
        self.record.keep_prepared(&self.prepared_path())?;
        let conf = self.config.conf.to_string_lossy();
        let prefix = self.prefix().to_string_lossy();
        passed("kong.prepare", "before")?;
        let ended = cli
            .run(
                &["prepare", "-c", &conf, "-p", &prefix],
                environment,
                self.limits.command,
            )
            .await?;
        passed("kong.prepare", "done")?;
        if ended.succeeded() {
            Ok(())
        } else {
            Err(Failure::new(Code::PREPARE_FAILED, ended.quoted()))
        }
    }

    /// Restores the files after a failure without a HUP, so that any later reload loads the configuration that runs.
    async fn restore_files(&self, before: &WantedPlugins, cli: &Cli, environment: &Environment) {
        let restored = match self.write_and_refit(&self.rollback_change(before), before) {
            Ok(()) => self.prepare(cli, environment).await,
            Err(failure) => Err(failure),
        };
        if let Err(failure) = restored.and_then(|()| self.record.edit_rolled_back()) {
            tracing::warn!(%failure, "the files could not be restored yet");
        }
    }

    /// The edit that restores `before`. It also reverts the names that an unproven edit by the agent changed.
    fn rollback_change(&self, before: &WantedPlugins) -> ConfChange {
        let mut change = self.change_for(before);
        let pending = self.record.memory().pending.unwrap_or_default();
        change.remove.extend(
            pending
                .added
                .into_iter()
                .filter(|name| !change.add.contains(name)),
        );
        change.add.extend(
            pending
                .removed
                .into_iter()
                .filter(|name| !change.remove.contains(name)),
        );
        change
    }
}

/// The outcome of a failure that left the running Kong as it was.
fn unchanged(failure: Failure) -> EnactError {
    match failure.code {
        Code::DATABASE_UNREACHABLE | Code::KONG_DOWN | Code::KONG_STOPPED => {
            EnactError::Waiting(failure)
        }
        _ => EnactError::Refused(failure),
    }
}

/// `advice` names the Kubernetes objects to delete.
pub(crate) fn in_use(missing: &BTreeSet<String>, place: &str, advice: Option<String>) -> Failure {
    let advice = advice.as_deref().unwrap_or("remove it there first");
    let names = missing
        .iter()
        .map(String::as_str)
        .collect::<Vec<_>>()
        .join(", ");
    let message =
        format!("{names} would be in use but not enabled: {place} still uses it; {advice}");
    Failure::new(Code::IN_USE_NOT_ENABLED, message)
}

/// A point around one of Kong's commands, see [`durable::STEPS`].
pub(super) fn passed(step: &'static str, point: &'static str) -> Result<(), Failure> {
    durable::pass(step, point).map_err(|error| Failure::new(Code::INTERNAL, error.to_string()))
}
