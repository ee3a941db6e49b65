//! Turns the progress of many operations into lines that they share. A step gets its line once all
//! operations have ended it.
//!
//! Each operation changes one plugin. A *wait* says why an operation does not go on. An *ordinary*
//! wait is part of every rollout; any other is an *obstacle*. The first few plugins that meet an
//! obstacle get a line each, and the other plugins share one.
//!
//! *Findings* come from the rehearsal, which tries a release with test requests. [`merge_facts`]
//! turns equal findings or results of several plugins into one line.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kctl_core::state::operation::TRAFFIC_SEPARATOR;
use kctl_shared::codes::Code;
use kctl_shared::operation::{StepKind, StepPhase};
use kctl_shared::operation_log::step_title;
use kctl_shared::proto::v1::{OperationView, StepView, WaitingOn};
use kctl_shared::rehearsal_text;

use super::lines::{describe_result, take_traffic_table};
use super::watch::is_part_of_watch;
use super::{WaitThrottle, describe_wait, is_done, is_ordinary};
use crate::output::{group_by_key, is_many, merge_facts};

/// [`WaitThrottle`] prints an ordinary wait once for all nodes, and so needs no node's name.
const ANY_NODE: &str = "";
/// [`WaitThrottle`] prints an obstacle once for each node. This takes the place of a node's name,
/// so that the line "more plugins wait on …" appears once too.
const OTHER_PLUGINS: &str = "other plugins";

pub(super) struct BatchLines {
    operation_count: usize,
    by_plugin: BTreeMap<String, OperationProgress>,
    /// For each obstacle, the first plugins that have met it.
    plugins_with_own_line: BTreeMap<String, BTreeSet<String>>,
    /// How many steps were printed. The throttle has this in its keys, so that a wait is printed
    /// anew after each step.
    stage: usize,
    throttle: WaitThrottle,
}

#[derive(Default)]
struct OperationProgress {
    view: OperationView,
    printed_steps: BTreeSet<usize>,
    printed_findings: BTreeSet<String>,
}

impl BatchLines {
    pub fn new(operation_count: usize, timeout: Option<Duration>) -> Self {
        Self {
            operation_count,
            by_plugin: BTreeMap::new(),
            plugins_with_own_line: BTreeMap::new(),
            stage: 0,
            throttle: WaitThrottle::without_bars(timeout),
        }
    }

    /// The lines that are due after this update of one operation.
    pub fn take_new_lines(&mut self, view: &OperationView) -> Vec<String> {
        let plugin = view.plugins.join(" ");
        self.by_plugin.entry(plugin.clone()).or_default().view = view.clone();
        let mut lines = self.take_ended_steps();
        lines.extend(self.take_waits(&plugin, view));
        lines.extend(take_traffic_table(
            view,
            &self.stage.to_string(),
            &mut self.throttle,
        ));
        // Hold findings back until there is something else to print. Other plugins may report the
        // same finding meanwhile, and then share its line.
        if lines.is_empty() && !is_done(view) {
            return lines;
        }
        [self.take_findings(), lines].concat()
    }

    fn take_findings(&mut self) -> Vec<String> {
        let mut findings = Vec::new();
        for (plugin, operation) in &mut self.by_plugin {
            for finding in rehearsal_text::list_findings(&operation.view) {
                let finding = finding.to_string();
                if operation.printed_findings.insert(finding.clone()) {
                    findings.push((finding, plugin.clone()));
                }
            }
        }
        merge_facts(findings, self.operation_count)
            .iter()
            .map(|finding| format!("{:14} {finding}", "rehearsal"))
            .collect()
    }

    fn take_ended_steps(&mut self) -> Vec<String> {
        // Until every operation has reported, no step is known to have ended for all.
        if self.by_plugin.len() < self.operation_count {
            return Vec::new();
        }
        let open_titles = self.list_open_step_titles();

        let mut ended = Vec::new();
        for (plugin, operation) in &mut self.by_plugin {
            for (index, step) in operation.view.steps.iter().enumerate() {
                let title = step_title(step);
                let has_ended_for_all = step.finished_at.is_some() && !open_titles.contains(&title);
                if has_ended_for_all && operation.printed_steps.insert(index) {
                    let result_and_plugin = (describe_shared_result(step), plugin.clone());
                    ended.push((title, result_and_plugin));
                }
            }
        }

        let mut lines = Vec::new();
        for (title, results) in group_by_key(ended) {
            for result in merge_facts(results, self.operation_count) {
                lines.push(format!("{title:14} {result}"));
            }
            self.stage += 1;
            self.throttle.note_progress();
        }
        lines
    }

    /// The titles of the steps that some running operation has not ended yet.
    fn list_open_step_titles(&self) -> BTreeSet<String> {
        self.by_plugin
            .values()
            .filter(|operation| !is_done(&operation.view))
            .flat_map(|operation| &operation.view.steps)
            .filter(|step| step.finished_at.is_none())
            .map(step_title)
            .collect()
    }

    /// At most one line for each reason why the plugin's operation waits.
    fn take_waits(&mut self, plugin: &str, view: &OperationView) -> Vec<String> {
        let stage = self.stage.to_string();
        let waits_by_reason = group_by_key(view.waiting_on.iter().map(|wait| (&wait.reason, wait)));
        let mut lines = Vec::new();
        for (reason, mut waits) in waits_by_reason {
            let code = Code::parse(reason);
            if code == Code::BATCH_BEHIND {
                // This only waits for another operation, which prints the real reason.
                continue;
            }
            if waits.iter().copied().any(is_part_of_watch) {
                waits.retain(|wait| self.throttle.should_print_update(&stage, wait));
                lines.extend(describe_waits(plugin, &waits));
            } else if is_ordinary(&code) {
                if self.throttle.should_print(&stage, &code, ANY_NODE) {
                    lines.extend(describe_waits(plugin, &waits));
                }
            } else if self.claim_own_line(plugin, reason) {
                waits.retain(|wait| self.throttle.should_print_update(&stage, wait));
                lines.extend(describe_waits(plugin, &waits));
            } else if self.throttle.should_print(&stage, &code, OTHER_PLUGINS) {
                lines.push(format!(
                    "more plugins wait on {reason}: kctl status -o wide"
                ));
            }
        }
        lines
    }

    /// The first few plugins that meet an obstacle get a line each, because its cure may differ.
    /// Returns whether this plugin is one of them.
    fn claim_own_line(&mut self, plugin: &str, obstacle: &str) -> bool {
        let plugins = self
            .plugins_with_own_line
            .entry(obstacle.to_owned())
            .or_default();
        let has_room = !is_many(plugins.len() + 1);
        if has_room {
            plugins.insert(plugin.to_owned());
        }
        plugins.contains(plugin)
    }
}

/// One line for the nodes that wait for the same reason; `None` if there are none.
fn describe_waits(plugin: &str, waits: &[&WaitingOn]) -> Option<String> {
    let (first, others) = waits.split_first()?;
    Some(format!("{plugin}  {}", describe_wait(first, others.len())))
}

fn describe_shared_result(step: &StepView) -> String {
    let mut result = describe_result(step);
    // The result of `Detach` counts the deleted configurations. On a line that several plugins
    // share, that number would look like their sum.
    if step.name == StepKind::Detach && step.phase == StepPhase::Done {
        result.insert_str(0, "per plugin, ");
    }
    // Leave out the check of traffic, so that equal results can share a line.
    let traffic = format!("{TRAFFIC_SEPARATOR}{}", step.checked);
    result.strip_suffix(&traffic).unwrap_or(&result).to_owned()
}
