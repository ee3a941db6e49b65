//! Warns when the Kong on the disk is another version than the running one, and would not start.
//!
//! A package upgrade leaves the running Kong alone, so a plugin that breaks shows only at the next
//! restart. Two functions share an `UpgradeWatch` to find that out earlier:
//!
//! - [`Kong::observe_upgrade`] runs with each observation. It notices that the versions differ, and
//!   turns the latest verdict into a warning.
//! - [`Kong::watch_upgrades`] starts the new Kong in a scratch prefix, and records the verdict.
//!   That takes seconds, so it is a task of its own.

use std::time::Duration;

use kctl_conf_editor::dialect::{KongVersion, PreflightSupport};
use kctl_kong::installation::{self, resolve};
use kctl_kong::process::{self, ProcessId, ProcessTree, start_environment};
use kctl_kong::scratch::preflight::PreflightRunner;
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::{KongObservation, Preflight};
use kctl_reconcile::wanted::WantedPlugins;
use tokio::time::Instant;

use super::upgrade_watch::{SeenProcess, Upgrade};
use crate::{Kong, entities};

const TICK: Duration = Duration::from_secs(1);
/// The test is repeated even if no watched file changes, because an upgrade may be half done, or a
/// missing rock may arrive. The pause doubles from `FIRST_PAUSE` up to `MAX_PAUSE`.
const FIRST_PAUSE: Duration = Duration::from_secs(10);
const MAX_PAUSE: Duration = Duration::from_secs(160);
/// How often to run `kong version` although no watched file has changed. The shorter pause applies
/// if the agent has not found Kong's LuaRocks packages.
const VERSION_PAUSE: Duration = Duration::from_secs(300);
const VERSION_PAUSE_WITHOUT_ROCKS: Duration = Duration::from_secs(30);

/// The last test, and when to repeat it.
struct LastTest {
    /// A hash of the files that were tested.
    inputs: u64,
    ended_at: Instant,
    /// How long to wait before the same files are tested again.
    pause: Duration,
}

impl LastTest {
    /// Whether to test the same files again. After a success, the tests end at the longest pause.
    fn is_repeat_due(&self, verdict: &Result<(), Failure>) -> bool {
        let is_settled = verdict.is_ok() && self.pause == MAX_PAUSE;
        !is_settled && self.ended_at.elapsed() >= self.pause
    }
}

/// Drops the node's own directory from the paths in Kong's message, so that nodes with the same
/// problem report the same text, and the status can group them.
fn without_lua_roots(failure: Failure) -> Failure {
    let words: Vec<_> = failure.message.split(' ').map(strip_lua_root).collect();
    Failure {
        message: words.join(" "),
        ..failure
    }
}

/// Shortens a word that is the path of a plugin's file, and keeps a quote before it. `gen/N` is a
/// directory through which Kong loads kctl's plugins.
///
/// ```text
/// '/opt/lua/kong/plugins/a/handler.lua'  ->  'kong/plugins/a/handler.lua'
/// /var/lib/kctl/gen/7/resty/jwt.lua      ->  resty/jwt.lua
/// ```
fn strip_lua_root(word: &str) -> String {
    let path = if let Some(at) = word.find("/kong/plugins/") {
        &word[at + 1..]
    } else if let Some((_, rest)) = word.rsplit_once("/gen/")
        && let Some((_, path)) = rest.split_once('/')
    {
        path
    } else {
        return word.to_owned();
    };
    let quote = if word.starts_with('\'') { "'" } else { "" };
    format!("{quote}{path}")
}

fn find_oldest_worker(tree: &ProcessTree) -> Option<ProcessId> {
    tree.serving().min_by_key(|worker| worker.started)
}

impl Kong {
    /// Compares the running Kong with the one on the disk, and adds the warning of the last test to
    /// `observation`.
    ///
    /// With `may_report_guess`, an `observation` without a version gets the inferred one, or else
    /// the one on the disk. That is for a Kong without an Admin API, not for one whose API fails.
    pub(super) fn observe_upgrade(
        &self,
        tree: Option<&ProcessTree>,
        on_disk: Option<KongVersion>,
        may_report_guess: bool,
        observation: &mut KongObservation,
    ) {
        let mut state = self.runtime.upgrade();
        let (Some(tree), Some(on_disk)) = (tree, on_disk) else {
            state.upgrade = None;
            state.verdict = None;
            return;
        };

        // Find the running version: from the Admin API, or else from the age of the processes.
        let reported_version = KongVersion::parse(&observation.facts.version).ok();
        let running =
            reported_version.or_else(|| self.infer_running_version(state.last_seen, tree, on_disk));
        state.last_seen = Some(SeenProcess {
            id: find_oldest_worker(tree).unwrap_or(tree.master),
            version: running,
        });
        if reported_version.is_none() && may_report_guess {
            observation.facts.version = running.unwrap_or(on_disk).to_string();
        }

        // An unknown running version counts as different, so that the Kong on the disk is tested.
        let upgrade = (running != Some(on_disk)).then_some(Upgrade { running, on_disk });
        state.set_upgrade(upgrade);
        if let Some(upgrade) = upgrade {
            let warning = upgrade.warning(state.verdict.as_ref());
            observation.warnings.extend(warning);
        }
    }

    /// Infers the version of a running Kong that does not report it. `None` if it is unknown.
    fn infer_running_version(
        &self,
        last_seen: Option<SeenProcess>,
        tree: &ProcessTree,
        on_disk: KongVersion,
    ) -> Option<KongVersion> {
        // The same processes still run the same version.
        if let Some(seen) = last_seen
            && seen.is_in_service(tree)
        {
            return seen.version;
        }
        let started_after_installation =
            process::ticks_of(self.node.installed_at()) <= tree.master.started;
        started_after_installation.then_some(on_disk)
    }

    /// Tests the Kong on the disk while it is not the running one. Never returns.
    pub async fn watch_upgrades(&self) {
        let mut version_asked_at = Instant::now();
        let mut last_test: Option<LastTest> = None;

        loop {
            tokio::time::sleep(TICK).await;
            if self.is_changing() {
                continue;
            }
            let version_pause = if self.node.shipped().rocks.is_empty() {
                VERSION_PAUSE_WITHOUT_ROCKS
            } else {
                VERSION_PAUSE
            };
            if version_asked_at.elapsed() > version_pause {
                // If this fails, the next observation reports it.
                let _failed = self.node.redetect_version().await;
                version_asked_at = Instant::now();
            }

            if let Some(test) = self.test_upgrade_if_due(last_test.as_ref()).await {
                last_test = Some(test);
            }
        }
    }

    /// Runs a test and records its verdict. Returns `None` if no test was due, or if files changed
    /// during the test.
    async fn test_upgrade_if_due(&self, last_test: Option<&LastTest>) -> Option<LastTest> {
        let (upgrade, last_verdict) = {
            let state = self.runtime.upgrade();
            (state.upgrade, state.verdict.clone())
        };
        // Without an upgrade, there is nothing to test.
        let on_disk = upgrade?.on_disk;

        let inputs = self.hash_start_inputs();
        let pause = match (last_test, &last_verdict) {
            // The same files are tested again after growing pauses.
            (Some(last_test), Some(verdict)) if last_test.inputs == inputs => {
                if !last_test.is_repeat_due(verdict) {
                    return None;
                }
                (last_test.pause * 2).min(MAX_PAUSE)
            }
            // Files without a verdict are tested at once.
            _ => FIRST_PAUSE,
        };

        let verdict = Box::pin(self.test_start()).await.map_err(without_lua_roots);
        if self.hash_start_inputs() != inputs {
            // A verdict about files that changed during the test is worthless.
            return None;
        }

        self.runtime.upgrade().record_verdict(on_disk, verdict);
        Some(LastTest {
            inputs,
            ended_at: Instant::now(),
            pause,
        })
    }

    /// A number that changes with Kong, its rocks, its configuration and the files of its plugins.
    fn hash_start_inputs(&self) -> u64 {
        let prepared = self.node.read_prepared().ok();
        let declarative_file = prepared
            .as_ref()
            .and_then(|prepared| entities::declarative_file_path(&self.node, prepared));
        let config_files = declarative_file
            .into_iter()
            .chain([self.node.config.conf.clone()]);
        let mut stamp = installation::stamp(config_files);
        stamp ^= self.node.installation_stamp();

        let Some(prepared) = prepared else {
            return stamp;
        };
        let directory = self.node.working_dir();
        let lua_path = self.node.running_lua_path(&prepared);
        for plugin in prepared
            .plugins()
            .iter()
            .flatten()
            .filter_map(|name| PluginName::parse(name).ok())
        {
            let changed = resolve::plugin_changed_at(&lua_path, &directory, &plugin);
            let since_epoch = changed.and_then(|at| at.duration_since(std::time::UNIX_EPOCH).ok());
            stamp = stamp.wrapping_add(since_epoch.unwrap_or_default().as_secs());
        }
        stamp
    }

    /// Starts the Kong on the disk in a scratch prefix, with the unchanged kong.conf.
    async fn test_start(&self) -> Result<(), Failure> {
        // Older versions need the database, whose schema is still that of the running Kong.
        if self.node.dialect().preflight_support != PreflightSupport::ParseAndBoot {
            return Err(Failure::new(
                Code::NO_PREFLIGHT,
                "that needs Kong 1.1 or later",
            ));
        }

        let tree = ProcessTree::of(self.node.prefix());
        let conf = self.node.read_conf()?;
        let prepared = self.node.read_prepared().ok();
        let cli = self.node.cli(tree.as_ref())?;
        let start_variables = start_environment::of(tree.as_ref());
        let running_plugins = self
            .node
            .state_file
            .snapshot()
            .proof
            .map_or_else(WantedPlugins::default, |proof| proof.wanted);
        let environment = self
            .next_start_environment(&cli, &conf, &running_plugins, &start_variables)
            .await?;

        let declarative_file = prepared
            .as_ref()
            .and_then(|prepared| entities::declarative_file_path(&self.node, prepared));
        let directory = self.node.working_dir();
        let runner = PreflightRunner {
            declarative_file: declarative_file.as_deref(),
            ..self.preflight_runner(&cli, &environment, &directory, Preflight::Parse)
        };
        // Parse the configuration, and also start Kong. `Preflight::Boot` would do both too, but it
        // is stricter about errors in `init_worker`.
        let checked = runner.requiring_boot().test_conf(&conf.text).await?;
        // A warning means that a part of the test was skipped, which must not count as a success.
        match checked.into_warning() {
            Some(warning) => Err(warning),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use kctl_host::rights::Rights;
    use kctl_kong::process::Worker;

    use super::*;

    #[test]
    fn a_seen_worker_tells_the_version_until_it_drains() {
        let [master, older, younger] = [1, 2, 3].map(|pid| ProcessId {
            pid,
            started: pid.unsigned_abs().into(),
        });
        let workers = [older, younger].map(|id| Worker {
            id,
            draining: false,
        });
        let mut tree = ProcessTree {
            master,
            rights: Rights::own(),
            stopped: false,
            workers: workers.into(),
            starting: 0,
        };
        // The younger worker was the first to finish its start.
        let seen = SeenProcess {
            id: younger,
            version: None,
        };
        assert!(seen.is_in_service(&tree));

        tree.workers[1].draining = true;
        assert!(!seen.is_in_service(&tree));
    }
}
