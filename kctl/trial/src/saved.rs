//! `--save FILE` records a trial's requests and their results, its [`Behaviour`], in a file.
//! `--against FILE` repeats them later. This module runs the Kongs for both;
//! `kctl_rehearsal::behaviour` decides what the file holds and what differs.

mod arguments;
mod comparison;
mod replay;
mod storage;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use kctl_client::{CommandOutcome, plain_note};
use kctl_kong::scratch::rehearsal::{Confinement, Rehearser, Setup, StartError};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;
use kctl_protocol::plural;
use kctl_rehearsal::behaviour::format::{Behaviour, SavedKong};
use kctl_rehearsal::behaviour::{self, Recording};
use kctl_rehearsal::plan::RehearsalPlan;
use kctl_rehearsal::run::Run;

pub use self::comparison::SavedComparison;
pub use self::replay::SavedFile;
pub use self::storage::check_target;
use crate::args::TryArgs;
use crate::kong::TrialKong;
use crate::staged::Staged;

/// After this pause, a signature or a countdown that has the time in seconds gets another value.
const CLOCK_TICK: Duration = Duration::from_secs(1);
const HOSTNAME_FILE: &str = "/proc/sys/kernel/hostname";

/// The gateway of one trial, and the means to run it.
pub struct TrialSession<'a> {
    /// Includes the arguments that [`SavedFile::complete`] has restored from a file.
    pub args: &'a TryArgs,
    pub kong: &'a TrialKong,
    pub rehearser: Rehearser<'a>,
    pub setup: &'a Setup,
    pub staged: &'a Staged<'a>,
    pub explain_start_error: &'a dyn Fn(StartError) -> Fault,
}

impl TrialSession<'_> {
    fn describe_kong(&self) -> SavedKong {
        SavedKong {
            version: self.kong.dialect.version.to_string(),
            stand_in: self.kong.is_stand_in,
        }
    }

    fn list_plugins(&self) -> BTreeSet<PluginName> {
        let packages = self.staged.packages();
        packages.map(|package| package.plugin.clone()).collect()
    }

    async fn replay(&self, setup: &Setup, plan: &RehearsalPlan) -> Result<Run, Fault> {
        let run = Box::pin(self.rehearser.replay(setup, plan)).await;
        run.map_err(self.explain_start_error)
    }

    /// The control run: the same requests without the tried plugins, to see what Kong itself does.
    async fn run_control(&self, plan: &RehearsalPlan) -> Result<Run, Fault> {
        let setup = Setup {
            document: behaviour::remove_plugins(&self.setup.document, &self.list_plugins()),
            ..self.setup.clone()
        };
        self.replay(&setup, plan).await
    }
}

/// Saves a selection of the trial's requests, even if some have problems. `trial_plan` has all
/// requests that the trial has sent, and `trial_run` has their results.
///
/// Fresh Kongs get just these requests, so that caches and counters are as in a later comparison.
/// They run twice, to find the values that vary by chance or with the clock.
pub async fn save(
    path: &Path,
    session: &TrialSession<'_>,
    trial_plan: &RehearsalPlan,
    trial_run: &Run,
) -> CommandOutcome {
    let secrets = session.staged.collect_secrets(trial_plan);
    let plan = behaviour::select_requests(trial_plan, trial_run, &secrets);
    let run = session.replay(session.setup, &plan).await?;
    let (control, ()) = tokio::join!(session.run_control(&plan), tokio::time::sleep(CLOCK_TICK));
    let control = control?;
    let second_plan = match session.rehearser.confinement {
        // Without `--network`, the second run also repeats its first requests many times, to detect
        // a plugin that decides at random.
        Confinement::Sealed => behaviour::add_repeats(&plan),
        // The repeats would reach real services.
        Confinement::Open => plan.clone(),
    };
    let rerun = session.replay(session.setup, &second_plan).await?;

    let recording = Recording {
        kong: &session.describe_kong(),
        plugins: &session.list_plugins(),
        plan: &plan,
        secrets: &secrets,
        run: &run,
        control: &control,
    };
    let arguments = arguments::save(session.args, &secrets);
    // Results may contain the host's name, which differs on the next machine.
    let hostname = std::fs::read_to_string(HOSTNAME_FILE).unwrap_or_default();
    write_and_report(
        path,
        &behaviour::record(&recording, &rerun, arguments, hostname.trim()),
    )
}

fn write_and_report(path: &Path, behaviour: &Behaviour) -> CommandOutcome {
    let results = Vec::from_iter(
        behaviour
            .requests()
            .filter_map(|request| request.results.first()),
    );
    if results.is_empty() {
        let message = format!("Kong got no request, so {} was not written", path.display());
        return Err(Fault::new(Code::NOT_WRITTEN, message)
            .hint("to see why, repeat the command without --save")
            .into());
    }
    storage::write(path, behaviour)?;
    if results.len() < behaviour.requests().count() {
        plain_note!("▲ some saved requests have no result, because the run ended early");
    }
    if results
        .iter()
        .any(|result| !result.random_statuses.is_empty())
    {
        plain_note!("▲ chance or the clock decides some statuses, so each save may differ");
    }
    let requests = plural::count(results.len(), "request");
    plain_note!("Saved {requests} to {}", path.display());
    Ok(())
}
