//! Runs a *rehearsal*: sends the same requests through the former and the new release of a plugin,
//! each in a sealed scratch Kong. The crate `kctl-rehearsal` plans the requests and judges the
//! results.
//!
//! ```text
//! kong.rs ──► Kong, with observer.lua ──► stub.rs (every upstream)
//!                  └──► go_server.rs
//! ```
//!
//! Each arrow is a Unix socket in the scratch directory. Every run gets a new Kong, so that no
//! cache or counter passes from one release to the other.

mod go_server;
mod kong;
mod observer;
mod rounds;
mod stub;

use std::collections::BTreeMap;
use std::path::PathBuf;

use futures_util::TryFutureExt as _;
use kctl_rehearsal::compare::{ROUNDS, compare};
use kctl_rehearsal::plan::{Plan, Request};
use kctl_rehearsal::run::{Need, Run};
use kctl_shared::name::PluginName;
use kctl_shared::rehearsal::{RehearsalReport, RehearsalTask};
use kctl_shared::spec::Failure;
use serde_json::Value;

use self::kong::RehearsalKong;
use self::rounds::Schedule;
use super::memory;
use super::preflight::PreflightRunner;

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
    pub go_plugins: Vec<GoPlugin>,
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
    Needs(Need),
    /// Its message may quote secrets.
    #[error("{}", .0.message)]
    Failed(#[from] Failure),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    Former,
    New,
}

#[derive(Debug)]
pub struct Comparison {
    pub reports: BTreeMap<PluginName, RehearsalReport>,
    pub new_run: Run,
}

#[derive(Debug)]
pub struct Rehearser<'a> {
    /// The Kong to start, with its user, variables and limits.
    pub runner: PreflightRunner<'a>,
    pub confinement: Confinement,
    pub log_level: &'a str,
}

impl Rehearser<'_> {
    /// Starts a Kong, and sends each request once.
    pub async fn run_once(&self, setup: &Setup, requests: &[Request]) -> Result<Run, StartError> {
        self.run(setup, &Schedule::new(requests, 1)).await
    }

    /// Rehearses the upgrade of the plugins in `tasks`.
    ///
    /// If the releases seem to differ, the former one runs again. That shows what depends on the
    /// process, the clock or chance. A failure must also repeat in a second run of the new one.
    pub async fn compare(
        &self,
        former: &Setup,
        new: &Setup,
        plan: &Plan,
        tasks: &BTreeMap<PluginName, RehearsalTask>,
    ) -> Result<Comparison, (Side, StartError)> {
        let usual = Schedule::new(&plan.requests, ROUNDS);
        let run_former = |schedule| {
            self.run(former, schedule)
                .map_err(|error| (Side::Former, error))
        };
        let run_new = || self.run(new, &usual).map_err(|error| (Side::New, error));

        let (former_run, new_run) = self.run_both(run_former(&usual), run_new()).await?;
        let mut former_runs = vec![former_run];
        let mut new_runs = vec![new_run];
        let mut verdict = compare(plan, tasks, &former_runs, &new_runs);

        let thorough = usual.repeating(&verdict.suspects);
        if verdict.has_failures() {
            let (former_run, new_run) = self.run_both(run_former(&thorough), run_new()).await?;
            former_runs.push(former_run);
            new_runs.push(new_run);
        } else if !verdict.suspects.is_empty() {
            former_runs.push(run_former(&thorough).await?);
        }
        if former_runs.len() > 1 {
            verdict = compare(plan, tasks, &former_runs, &new_runs);
        }
        Ok(Comparison {
            reports: verdict.reports,
            new_run: new_runs.swap_remove(0),
        })
    }

    /// Runs two Kongs at the same time, if there is memory for both.
    async fn run_both<E>(
        &self,
        one: impl Future<Output = Result<Run, E>>,
        other: impl Future<Output = Result<Run, E>>,
    ) -> Result<(Run, Run), E> {
        if memory::available() / 2 > self.runner.required_memory {
            let (one, other) = tokio::join!(one, other);
            Ok((one?, other?))
        } else {
            Ok((one.await?, other.await?))
        }
    }

    async fn run(&self, setup: &Setup, schedule: &Schedule<'_>) -> Result<Run, StartError> {
        // Boxed, because the futures of all callers would grow with it.
        let mut kong = Box::pin(RehearsalKong::start(self, setup)).await?;
        let run = Box::pin(schedule.send_to(&mut kong)).await;
        kong.stop().await;
        Ok(run)
    }
}
