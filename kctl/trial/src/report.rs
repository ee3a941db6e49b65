//! The result of one run of `kctl plugin try`, as `-o json` prints it.
//!
//! It shows the user's `--probe` requests, or without any, the basic ones that kctl generates.
//! kctl invents many more, such as variants with other headers. The report only counts those, and
//! lists their errors as warnings. `intended` has the effects that the user allows with `--accept`.

use std::collections::BTreeSet;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::intent::IntendedEffects;
use kctl_protocol::rehearsal::{Difference, RehearsalReport, Severity};
use kctl_rehearsal::plan::{PlannedRequest, RehearsalPlan};
use kctl_rehearsal::run::{Call, EarlyEnd, Run};
use serde::Serialize;

use crate::exchange::RequestReport;
use crate::kong::TrialKong;
use crate::lines::{self, FileLines};
use crate::log::{self, LogLine};
use crate::prepared::Prepared;
use crate::reach::{self, ConfigReach};
use crate::saved::SavedComparison;
use crate::staged::Staged;
use crate::{requests, verdict};

const NEEDS_REAL_KONG: &str =
    "the stand-in cannot call a plugin that uses go-pdk; put a real `kong` into PATH";

/// What the trial compares the plugins with.
pub enum TrialReference {
    Nothing,
    Release(RehearsalReport),
    Saved(Box<SavedComparison>),
}

#[derive(Default, Serialize)]
pub struct TrialReport {
    /// The first of `plugins`.
    pub plugin: String,
    pub version: String,
    pub plugins: Vec<PluginReport>,
    pub kong_version: String,
    pub stand_in: bool,
    /// What the plugin logged before the first request.
    pub start_log: Vec<LogLine>,
    /// The user's probes, or without any, the generated requests.
    pub requests: Vec<RequestReport>,
    pub invented_requests: usize,
    /// One for each cause.
    pub invented_errors: Vec<Difference>,
    /// A plugin in Go has none.
    pub lines: Vec<FileLines>,
    /// How the plugin differs from the release that `--against` names.
    pub comparison: Option<RehearsalReport>,
    /// How the plugins differ from the file that `--against` names.
    pub saved_comparison: Option<SavedComparison>,
    pub lint_warnings: Vec<String>,
    pub warnings: BTreeSet<String>,
    /// Everything that fails the trial, each once.
    pub problems: Vec<Fault>,
    /// `--accept rehearsal` or a saved file has turned problems into warnings.
    pub has_accepted_problems: bool,
}

#[derive(Serialize)]
pub struct PluginReport {
    pub name: String,
    pub version: String,
    /// Whether any request reached it.
    pub reached: bool,
}

impl TrialReport {
    /// `plan` has all requests that `run` sent. Unlike `prepared.plan`, it includes the variants.
    pub fn new(
        kong: &TrialKong,
        prepared: &Prepared<'_>,
        plan: &RehearsalPlan,
        run: &Run,
        comparison: TrialReference,
        intended: IntendedEffects,
    ) -> Self {
        let staged = &prepared.staged;
        let mut report = Self {
            plugin: staged.first().name().to_string(),
            version: staged.first().loaded.package.version.clone(),
            kong_version: kong.dialect.version.to_string(),
            stand_in: kong.is_stand_in,
            start_log: log::select(&run.start_log, &run.background, staged),
            lines: lines::measure(staged, run),
            warnings: prepared.warnings.clone(),
            ..Self::default()
        };
        // `background` has the plugin's calls outside of requests, such as `init_worker`.
        report.add_problems(&verdict::find_errors(&run.background, staged));
        report.warn_of_missing_parts(&run.background);

        let shown = requests::list_shown(plan, run);
        for &position in &shown {
            report.add_shown(position, plan, run, staged, intended);
        }
        let sent = run.exchanges.keys();
        report.invented_requests = sent.filter(|position| !shown.contains(position)).count();
        report.invented_errors = requests::find_invented_errors(plan, run, &shown);
        report.warn_of_early_end(run);
        report.add_comparison(comparison);
        report.add_plugins(plan, run, staged);
        report
    }

    /// For `--strict`: turns the first error or hang of an invented request into a problem. With
    /// `--against`, the comparison has these as warnings.
    pub fn fail_for_invented_errors(&mut self) {
        let compared = self
            .comparison
            .iter()
            .flat_map(|report| &report.differences)
            .filter(|difference| difference.severity == Severity::Warning);
        let first = self
            .invented_errors
            .iter()
            .chain(compared)
            .find_map(verdict::check_strictly);
        self.problems.extend(first);
    }

    pub fn accept_problems(&mut self) {
        self.has_accepted_problems |= !self.problems.is_empty();
        self.warnings
            .extend(self.problems.drain(..).map(|problem| problem.message));
    }

    fn add_comparison(&mut self, comparison: TrialReference) {
        match comparison {
            TrialReference::Nothing => {}
            TrialReference::Release(report) => {
                if let Some(problem) = verdict::check_comparison(&report) {
                    // The first problem becomes the command's error.
                    self.problems.insert(0, problem);
                }
                self.comparison = Some(report);
            }
            TrialReference::Saved(comparison) => {
                // Only a difference from the file fails the trial, not an error that it has too.
                self.accept_problems();
                self.problems.extend(comparison.find_problem());
                self.saved_comparison = Some(*comparison);
            }
        }
    }

    fn add_plugins(&mut self, plan: &RehearsalPlan, run: &Run, staged: &Staged<'_>) {
        // A crash or a hang loses the record of the calls.
        let is_miss_explained = run.early_end.is_some();
        for package in staged.packages() {
            let reach = reach::check(&package.plugin, plan, run);
            self.plugins.push(PluginReport {
                name: package.plugin.to_string(),
                version: package.version.clone(),
                reached: matches!(reach, ConfigReach::Reached),
            });
            match reach {
                ConfigReach::Excused(warning) => {
                    self.warnings.insert(warning);
                }
                ConfigReach::Missed(problem) if !is_miss_explained => self.problems.push(problem),
                ConfigReach::Missed(_) | ConfigReach::Reached => {}
            }
        }
    }

    fn add_shown(
        &mut self,
        position: usize,
        plan: &RehearsalPlan,
        run: &Run,
        staged: &Staged<'_>,
        intended: IntendedEffects,
    ) {
        let request = &plan.requests[position];
        let Some(exchange) = run.exchanges_of(position).first() else {
            return self.add_unsent(request, intended);
        };
        let mut request_report = RequestReport::new(plan, request, exchange, staged, intended);
        if self.stand_in && staged.has_go_plugin() {
            for problem in &mut request_report.problems {
                problem.hint = NEEDS_REAL_KONG.into();
            }
        }
        self.add_problems(&request_report.problems);
        self.warn_of_missing_parts(&exchange.calls);
        self.requests.push(request_report);
    }

    fn warn_of_early_end(&mut self, run: &Run) {
        let cause = match run.early_end {
            Some(EarlyEnd::TimeLimit) => "the time limit",
            Some(EarlyEnd::HangOrCrash) => "a hang or a crash",
            None => return,
        };
        self.warnings.insert(format!("{cause} cut the run short"));
    }

    fn add_problems(&mut self, problems: &[Fault]) {
        for problem in problems {
            if !self.problems.contains(problem) {
                self.problems.push(problem.clone());
            }
        }
    }

    /// Warns of what the plugin asked for and the temporary Kong lacks, such as the network.
    fn warn_of_missing_parts(&mut self, calls: &[Call]) {
        let needs = calls.iter().flat_map(|call| &call.needs).copied();
        self.warnings
            .extend(needs.filter_map(verdict::describe_missing_part));
    }

    /// Reports a request that was not sent, after a hang or at the time limit. That is only a
    /// warning if an earlier problem explains it, or if the user accepts a slow plugin.
    fn add_unsent(&mut self, request: &PlannedRequest, intended: IntendedEffects) {
        let message = format!("{} was not sent, because the run ended early", request.head);
        if self.problems.is_empty() && !intended.slower {
            let fault = Fault::new(Code::NO_ANSWER, message).hint("try it as the only --probe");
            self.problems.push(fault);
        } else {
            self.warnings.insert(message);
        }
    }
}
