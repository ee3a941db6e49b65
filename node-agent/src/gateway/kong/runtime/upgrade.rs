//! Warns when the Kong on the disk is another version than the running one, and would not start.
//!
//! A package upgrade leaves the running Kong alone, so a plugin that breaks shows only at the next restart. Observations
//! notice the difference. The test takes seconds, so a task of its own runs it.

use std::fmt;
use std::time::Duration;

use kctl_conf_editor::dialect::{KongVersion, PreflightSupport};
use kctl_shared::codes::Code;
use kctl_shared::name::PluginName;
use kctl_shared::spec::Failure;
use tokio::time::Instant;

use crate::gateway::installation::{self, resolve};
use crate::gateway::kong::Kong;
use crate::gateway::process::{self, ProcessId, ProcessTree, start_environment};
use crate::gateway::scratch::preflight::{Trial, is_inconclusive};
use crate::gateway::{KongObservation, Preflight, WantedPlugins};

const TICK: Duration = Duration::from_secs(1);
/// The pause between two tests of the same files doubles from the first to the last. The agent does not watch all that
/// matters: an upgrade may be half done, or a missing rock may arrive.
const FIRST_PAUSE: Duration = Duration::from_secs(10);
const LAST_PAUSE: Duration = Duration::from_secs(160);
/// How often to run `kong version` although no known file changed; more often if Kong's tree is unknown.
const VERSION_PAUSE: Duration = Duration::from_secs(300);
const BLIND_VERSION_PAUSE: Duration = Duration::from_secs(30);

/// A Kong on the disk that may not be the running one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Upgrade {
    /// Without an Admin API, it is known only if the agent saw the workers before the upgrade.
    running: Option<KongVersion>,
    on_disk: KongVersion,
}

#[derive(Debug, Default)]
pub(crate) struct UpgradeWatch {
    /// The oldest serving worker, or the master before its first worker, and the version that it runs.
    worker: Option<(ProcessId, Option<KongVersion>)>,
    upgrade: Option<Upgrade>,
    /// The result of the last test of `upgrade`.
    verdict: Option<Result<(), Failure>>,
}

impl UpgradeWatch {
    /// Names the cause if settings differ because another Kong renders them. The usual advice, a reload, would be wrong.
    pub(crate) fn explain(&self, failure: Failure) -> Failure {
        let Some(upgrade) = self
            .upgrade
            .filter(|_| failure.code == Code::EFFECTIVE_CONFIG_DIFFERS)
        else {
            return failure;
        };
        let message = format!(
            "{upgrade}, and a reload would switch to it; put the running version back, or stop Kong and try again"
        );
        Failure { message, ..failure }
    }
}

/// The last test, and when to repeat it.
struct LastTest {
    inputs: u64,
    ended: Instant,
    pause: Duration,
}

/// The beginning of every warning. `kctl status` takes the version from its second word.
impl fmt::Display for Upgrade {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let running = self
            .running
            .map_or("Kong".to_owned(), |version| version.to_string());
        write!(
            f,
            "Kong {} has replaced the running {running} on the disk",
            self.on_disk
        )
    }
}

impl Upgrade {
    /// The warning after this verdict, or before the first one.
    fn warning(self, verdict: Option<&Result<(), Failure>>) -> Option<Failure> {
        let (code, rest) = match verdict {
            Some(Ok(())) => return None,
            None => (
                Code::VERSION_SKEW,
                self.running
                    .map(|_| "the agent is testing whether it starts")?
                    .into(),
            ),
            Some(Err(Failure { code, message })) if is_inconclusive(code) => (
                Code::VERSION_SKEW,
                format!("the agent cannot test whether it starts: {message}"),
            ),
            Some(Err(Failure { code, message })) => {
                let with = if *code == Code::CONF_REFUSED {
                    "settings"
                } else {
                    "plugins"
                };
                (
                    Code::RESTART_WOULD_FAIL,
                    format!("would not start with this node's {with}: {message}"),
                )
            }
        };
        Some(Failure::new(code, format!("{self}, and {rest}")))
    }
}

/// Drops the node's own directory from the paths in Kong's message, so that the status lists all such nodes together.
fn without_lua_roots(failure: Failure) -> Failure {
    let below_root = |word: &str| -> String {
        let in_link_dir = || Some(word.rsplit_once("/gen/")?.1.split_once('/')?.1);
        let path = word
            .find("/kong/plugins/")
            .map(|at| &word[at + 1..])
            .or_else(in_link_dir);
        let quote = if word.starts_with('\'') { "'" } else { "" };
        path.map_or_else(|| word.to_owned(), |path| format!("{quote}{path}"))
    };
    let message = failure
        .message
        .split(' ')
        .map(below_root)
        .collect::<Vec<_>>()
        .join(" ");
    Failure { message, ..failure }
}

impl Kong {
    /// Compares the running Kong with the one on the disk, and adds the warning of the last test to `seen`.
    /// `hides_version`: Kong runs, but has no API that tells its version.
    pub(super) fn observe_upgrade(
        &self,
        tree: Option<&ProcessTree>,
        on_disk: Option<KongVersion>,
        hides_version: bool,
        seen: &mut KongObservation,
    ) {
        let mut state = self.upgrade.lock();
        let (Some(tree), Some(on_disk)) = (tree, on_disk) else {
            (state.upgrade, state.verdict) = (None, None);
            return;
        };

        let worker = tree
            .serving()
            .min_by_key(|worker| worker.started)
            .unwrap_or(tree.master);
        let answered = KongVersion::parse(&seen.facts.version).ok();
        let running = answered.or_else(|| match state.worker {
            Some((known, version)) if known == worker || known == tree.master => version,
            _ => (process::ticks_of(self.installed_at()) <= tree.master.started).then_some(on_disk),
        });
        state.worker = Some((worker, running));
        if answered.is_none() && hides_version {
            seen.facts.version = running.unwrap_or(on_disk).to_string();
        }

        let upgrade = (running != Some(on_disk)).then_some(Upgrade { running, on_disk });
        if state.upgrade.map(|known| known.on_disk) != upgrade.map(|now| now.on_disk) {
            state.verdict = None;
        }
        state.upgrade = upgrade;
        seen.limits
            .extend(upgrade.and_then(|upgrade| upgrade.warning(state.verdict.as_ref())));
    }

    /// Tests the Kong on the disk while it is not the running one. Never returns.
    pub(crate) async fn watch_upgrades(&self) {
        let mut asked = Instant::now();
        let mut last: Option<LastTest> = None;

        loop {
            tokio::time::sleep(TICK).await;
            if self.changing.try_lock().is_err() {
                continue;
            }
            if asked.elapsed()
                > if self.shipped().rocks.is_empty() {
                    BLIND_VERSION_PAUSE
                } else {
                    VERSION_PAUSE
                }
            {
                // The next observation reports a failure.
                let _failed = self.ask_version_again().await;
                asked = Instant::now();
            }

            let (upgrade, verdict) = {
                let state = self.upgrade.lock();
                (state.upgrade, state.verdict.clone())
            };
            let Some(Upgrade { on_disk, .. }) = upgrade else {
                continue;
            };
            let inputs = self.start_inputs();
            let pause = match (last.as_ref().filter(|last| last.inputs == inputs), verdict) {
                (None, _) | (_, None) => FIRST_PAUSE,
                (Some(last), Some(Ok(()))) if last.pause == LAST_PAUSE => continue,
                (Some(last), _) if last.ended.elapsed() < last.pause => continue,
                (Some(last), _) => (last.pause * 2).min(LAST_PAUSE),
            };

            let verdict = Box::pin(self.test_start()).await.map_err(without_lua_roots);
            // A verdict about files that changed during the test is worthless.
            if self.start_inputs() == inputs {
                let mut state = self.upgrade.lock();
                if state.upgrade.is_some_and(|now| now.on_disk == on_disk) {
                    state.verdict = Some(verdict);
                }
                last = Some(LastTest {
                    inputs,
                    ended: Instant::now(),
                    pause,
                });
            }
        }
    }

    /// A number that changes with Kong, its rocks, its configuration and the files of its plugins.
    fn start_inputs(&self) -> u64 {
        let prepared = self.prepared().ok();
        let declared = prepared
            .as_ref()
            .and_then(|prepared| self.declared_file(prepared));
        let mut stamp = installation::stamp(declared.into_iter().chain([self.config.conf.clone()]));
        stamp ^= self.installation_stamp();

        let Some(prepared) = prepared else {
            return stamp;
        };
        let directory = self.running_in();
        for plugin in prepared
            .plugins()
            .iter()
            .flatten()
            .filter_map(|name| PluginName::parse(name).ok())
        {
            let changed = resolve::changed(prepared.lua_path(), &directory, &plugin);
            let since_epoch = changed.and_then(|at| at.duration_since(std::time::UNIX_EPOCH).ok());
            stamp = stamp.wrapping_add(since_epoch.unwrap_or_default().as_secs());
        }
        stamp
    }

    /// Starts the Kong on the disk in a scratch prefix, with the unchanged kong.conf.
    async fn test_start(&self) -> Result<(), Failure> {
        // Older versions need the database, whose schema is still that of the running Kong.
        if self.dialect().trials != PreflightSupport::ParseAndBoot {
            return Err(Failure::new(
                Code::NO_PREFLIGHT,
                "that needs Kong 1.1 or later",
            ));
        }

        let tree = ProcessTree::of(self.prefix());
        let conf = self.conf()?;
        let prepared = self.prepared().ok();
        let cli = self.cli(tree.as_ref())?;
        let started = start_environment::of(tree.as_ref());
        let proven = self
            .record
            .memory()
            .proof
            .map_or_else(WantedPlugins::default, |proof| proof.wanted);
        let environment = self.start_settings(&cli, &conf, &proven, &started).await?;

        let declared = prepared
            .as_ref()
            .and_then(|prepared| self.declared_file(prepared));
        let directory = self.running_in();
        let trial = self.trial(&cli, &environment, &directory, Preflight::Parse);
        let checked = Trial {
            declared: declared.as_deref(),
            must_start: true,
            ..trial
        }
        .load(&conf.text)
        .await?;
        checked.gap().map_or(Ok(()), Err)
    }
}
