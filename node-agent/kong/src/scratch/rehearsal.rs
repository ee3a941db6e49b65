//! Runs a rehearsal: sends the same requests through the former and the new releases or
//! configurations, each in a temporary Kong. That Kong is normally sealed: it has no network, and
//! writes only in its scratch directory. `kctl-rehearsal` plans the requests and compares the
//! results.
//!
//! ```text
//! kong.rs ──► Kong, with observer.lua ──► stub.rs (every upstream and service)
//!                  └──► go_server.rs
//! ```
//!
//! Each arrow is a Unix socket in the scratch directory. Each side gets its own Kong, so that no
//! cache or counter passes from one side to the other.

mod configs;
mod exploration;
mod go_server;
mod kong;
mod observer;
mod recorder;
mod rounds;
mod single;
mod stub;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::path::PathBuf;

use kctl_host::seal::Seal;
use kctl_net::timeline::StepSpan;
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::rehearsal::{RehearsalReport, RehearsalTask};
use kctl_protocol::spec::Failure;
use kctl_rehearsal::compare::{ROUNDS, compare};
use kctl_rehearsal::plan::RehearsalPlan;
use kctl_rehearsal::run::{MissingPart, Run};
use serde_json::Value;

use self::exploration::Exploration;
use self::kong::RehearsalKong;
use self::recorder::RunRecorder;
use self::rounds::SendSchedule;
use super::launcher::Launcher;
use super::memory;
use super::share::run_both;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Confinement {
    Sealed,
    /// Plugins may use the network and write files. The upstream is still the stub.
    Open,
}

/// What one Kong of a rehearsal loads.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The text of a kong.conf. Its plugin servers are ignored.
    pub conf: Vec<u8>,
    /// The declarative configuration.
    pub document: Value,
    /// The plugins of its routes. If set, Kong loads no other bundled ones, and so starts sooner.
    pub plugins_in_use: Option<BTreeSet<String>>,
    pub go_plugins: Vec<GoPlugin>,
    /// The plugins to observe, each with the names of its Lua modules. Without names, the files in
    /// the directory of its handler count. The Kong records which of their lines run, and which
    /// inputs they read. Of Kong's own plugins, it records only the inputs.
    pub tested: BTreeMap<PluginName, BTreeSet<String>>,
}

/// The entry of [`Setup::tested`] for a release with these files, relative to a Lua root.
pub fn name_lua_modules(paths: impl Iterator<Item = String>) -> BTreeSet<String> {
    let lua_files = paths.filter(|path| path.ends_with(".lua"));
    lua_files
        .map(|path| kctl_package::module_name(&path))
        .collect()
}

#[derive(Clone, Debug)]
pub struct GoPlugin {
    pub plugin: PluginName,
    pub executable: PathBuf,
    /// The file with the plugin's description of itself.
    pub dump: PathBuf,
    pub variables: BTreeMap<String, String>,
}

/// Why a Kong of a rehearsal did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("kctl cannot seal a Kong here: {0}")]
    Unsealed(String),
    #[error("the plugins need {} to load", .0.describe())]
    Needs(MissingPart),
    /// Its message may quote secrets.
    #[error("{}", .0.message)]
    Failed(#[from] Failure),
}

/// Why this machine cannot seal a Kong; `None` if it can.
pub fn find_seal_failure() -> Option<Failure> {
    let error = Seal::check_support().err()?;
    let message = format!("changes are not rehearsed here, because {error}");
    Some(Failure::new(Code::NO_SEAL, message))
}

/// The gateway before or after the change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScratchSide {
    Former,
    New,
}

#[derive(Debug)]
pub struct ComparedRuns {
    pub reports: BTreeMap<PluginName, RehearsalReport>,
    /// The first run of the new release: the requests of the caller's plan, then their variants.
    pub new_run: Run,
}

#[derive(Debug)]
pub struct Rehearser<'a> {
    /// The Kong to start, with its user, variables and limits.
    pub launcher: Launcher<'a>,
    pub confinement: Confinement,
    pub log_level: &'a str,
}

impl Rehearser<'_> {
    /// Rehearses the upgrade of the plugins in `tasks`, with the requests of `plan`. Sealed Kongs
    /// also get variants: the same requests with edited inputs.
    ///
    /// The requests whose results differ between the releases are suspects. The former release gets
    /// them again, many times, which shows what varies by process, clock or chance. If the verdict
    /// needs confirmation, as for a failure, the new release runs a second time too.
    pub async fn compare(
        &self,
        former: &Setup,
        new: &Setup,
        plan: &RehearsalPlan,
        tasks: &BTreeMap<PluginName, RehearsalTask>,
    ) -> Result<ComparedRuns, (ScratchSide, StartError)> {
        let _span = StepSpan::begin("rehearsal");
        // The first run sends the plan to both Kongs, invents the variants, and adds them to it.
        let mut first = Box::pin(Exploration::run(self, former, new, plan)).await?;
        let plan = &first.plan;
        let mut former_runs = vec![mem::take(&mut first.former.run)];
        let mut new_runs = vec![mem::take(&mut first.new.run)];
        let mut verdict = compare(plan, tasks, &former_runs, &new_runs);

        let suspects = &verdict.suspects;
        if suspects.is_empty() && !verdict.needs_confirmation {
            tokio::join!(first.former.stop(), first.new.stop());
        } else {
            // Send the plan again, without the variants that came after the last suspect.
            let schedule = SendSchedule::new(plan, ROUNDS).ending_with(suspects);
            let with_repeats = schedule.repeating(suspects);
            let rerun_former = self.rerun_and_stop(&mut first.former, former, &with_repeats);
            if verdict.needs_confirmation {
                let rerun_new = self.rerun_and_stop(&mut first.new, new, &schedule);
                let (former_result, new_result) = run_both(rerun_former, rerun_new).await;
                former_runs.push(former_result.map_err(blame_former)?.run);
                new_runs.push(new_result.map_err(blame_new)?.run);
            } else {
                let (former_result, ()) = tokio::join!(rerun_former, first.new.stop());
                former_runs.push(former_result.map_err(blame_former)?.run);
            }
            verdict = compare(plan, tasks, &former_runs, &new_runs);
        }
        Ok(ComparedRuns {
            reports: verdict.reports,
            new_run: new_runs.swap_remove(0),
        })
    }

    fn has_memory_for_two_kongs(&self) -> bool {
        memory::available() / 2 > self.launcher.required_memory
    }

    /// Starts a Kong, sends the requests, and leaves it running.
    async fn start_and_run(
        &self,
        setup: &Setup,
        schedule: &SendSchedule<'_>,
    ) -> Result<RunRecorder, StartError> {
        // Boxed, because the futures of all callers would grow with them.
        let kong = Box::pin(RehearsalKong::start(self, setup)).await?;
        Ok(Box::pin(record(kong, schedule)).await)
    }

    /// As [`Self::start_and_run`], for two Kongs. Their requests begin together, so that an answer
    /// that depends on the clock varies on the former side too, and is not blamed on the change.
    async fn start_and_run_both(
        &self,
        former: &Setup,
        new: &Setup,
        schedule: &SendSchedule<'_>,
    ) -> Result<(RunRecorder, RunRecorder), (ScratchSide, StartError)> {
        let start_former = Box::pin(RehearsalKong::start(self, former));
        let start_new = Box::pin(RehearsalKong::start(self, new));
        let (former_result, new_result) = run_both(start_former, start_new).await;
        let record_former = Box::pin(record(former_result.map_err(blame_former)?, schedule));
        let record_new = Box::pin(record(new_result.map_err(blame_new)?, schedule));
        Ok(tokio::join!(record_former, record_new))
    }

    /// As [`Self::start_and_run`], but reuses the Kong of `earlier` if it can be reloaded. A reload
    /// empties its caches, and is quicker than a start.
    async fn rerun(
        &self,
        earlier: &mut RunRecorder,
        setup: &Setup,
        schedule: &SendSchedule<'_>,
    ) -> Result<RunRecorder, StartError> {
        let Some(kong) = Box::pin(earlier.renew_kong()).await else {
            return self.start_and_run(setup, schedule).await;
        };
        Ok(Box::pin(record(kong, schedule)).await)
    }

    async fn run_and_stop(
        &self,
        setup: &Setup,
        schedule: &SendSchedule<'_>,
    ) -> Result<RunRecorder, StartError> {
        let mut recorder = self.start_and_run(setup, schedule).await?;
        recorder.stop().await;
        Ok(recorder)
    }

    async fn rerun_and_stop(
        &self,
        earlier: &mut RunRecorder,
        setup: &Setup,
        schedule: &SendSchedule<'_>,
    ) -> Result<RunRecorder, StartError> {
        let mut recorder = self.rerun(earlier, setup, schedule).await?;
        recorder.stop().await;
        Ok(recorder)
    }
}

/// Sends the requests, and records their results and what the plugins' timers have done meanwhile.
async fn record(kong: RehearsalKong, schedule: &SendSchedule<'_>) -> RunRecorder {
    let mut recorder = RunRecorder::begin(kong).await;
    let result = schedule.send_to(&mut recorder).await;
    recorder.run.early_end = result.err();
    recorder.update_background().await;
    recorder
}

fn blame_former(error: StartError) -> (ScratchSide, StartError) {
    (ScratchSide::Former, error)
}

fn blame_new(error: StartError) -> (ScratchSide, StartError) {
    (ScratchSide::New, error)
}
