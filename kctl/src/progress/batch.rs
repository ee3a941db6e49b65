//! Turns the progress of many operations into lines that they share. A step gets its line once all
//! operations have ended it.
//!
//! Each operation changes one plugin. A *wait* says why an operation does not go on. An *ordinary*
//! wait is part of every rollout; any other is an *obstacle*. *Findings* are those of a rehearsal.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kctl_core::state::operation::TRAFFIC_SEPARATOR;
use kctl_shared::codes::Code;
use kctl_shared::operation::{StepKind, StepPhase};
use kctl_shared::operation_log::step_title;
use kctl_shared::proto::v1::{OperationView, StepView};
use kctl_shared::rehearsal_text;

use super::lines::{describe_result, take_traffic_table};
use super::{WaitThrottle, describe_wait, is_done, is_ordinary};
use crate::output::{group_by_key, is_many, merge_facts};

/// [`WaitThrottle`] prints an ordinary wait once for all nodes, and so needs no node's name.
const ANY_NODE: &str = "";
/// [`WaitThrottle`] prints an obstacle once for each node. This takes the place of a node's name,
/// so that the line about all unnamed plugins appears once too.
const OTHER_PLUGINS: &str = "other plugins";

pub(super) struct BatchLines {
    operation_count: usize,
    by_plugin: BTreeMap<String, Followed>,
    /// For each obstacle, the first plugins that have met it.
    named_by_obstacle: BTreeMap<String, BTreeSet<String>>,
    /// How many steps were printed. A wait is printed anew after each.
    stage: usize,
    waits: WaitThrottle,
}

#[derive(Default)]
struct Followed {
    view: OperationView,
    printed_steps: BTreeSet<usize>,
    printed_findings: BTreeSet<String>,
}

impl BatchLines {
    pub fn new(operation_count: usize, timeout: Option<Duration>) -> Self {
        Self {
            operation_count,
            by_plugin: BTreeMap::new(),
            named_by_obstacle: BTreeMap::new(),
            stage: 0,
            waits: WaitThrottle::without_bars(timeout),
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
            &mut self.waits,
        ));
        // Findings wait for the next line, so that equal ones can share theirs.
        if lines.is_empty() && !is_done(view) {
            return lines;
        }
        [self.take_findings(), lines].concat()
    }

    fn take_findings(&mut self) -> Vec<String> {
        let mut findings = Vec::new();
        for (plugin, followed) in &mut self.by_plugin {
            for finding in rehearsal_text::list_findings(&followed.view) {
                if followed.printed_findings.insert(finding.clone()) {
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
        let open_titles: BTreeSet<_> = self
            .by_plugin
            .values()
            .filter(|followed| !is_done(&followed.view))
            .flat_map(|followed| &followed.view.steps)
            .filter(|step| step.finished_at.is_none())
            .map(step_title)
            .collect();

        let mut ended = Vec::new();
        for (plugin, followed) in &mut self.by_plugin {
            for (index, step) in followed.view.steps.iter().enumerate() {
                let title = step_title(step);
                let has_ended_for_all = step.finished_at.is_some() && !open_titles.contains(&title);
                if has_ended_for_all && followed.printed_steps.insert(index) {
                    ended.push((title, (describe_shared_result(step), plugin.clone())));
                }
            }
        }

        let mut lines = Vec::new();
        for (title, results) in group_by_key(ended) {
            for result in merge_facts(results, self.operation_count) {
                lines.push(format!("{title:14} {result}"));
            }
            self.stage += 1;
            self.waits.note_progress();
        }
        lines
    }

    /// The first few plugins that meet an obstacle get a line each, because its cure may differ.
    fn take_waits(&mut self, plugin: &str, view: &OperationView) -> Vec<String> {
        let stage = self.stage.to_string();
        let mut lines = Vec::new();
        for (reason, waits) in group_by_key(view.waiting_on.iter().map(|wait| (&wait.reason, wait)))
        {
            let code = Code::parse(reason);
            let line = format!("{plugin}  {}", describe_wait(waits[0], waits.len() - 1));
            if is_ordinary(&code) {
                // `BATCH_BEHIND` only waits for another operation, which prints the real reason.
                if code != Code::BATCH_BEHIND && self.waits.should_print(&stage, &code, ANY_NODE) {
                    lines.push(line);
                }
                continue;
            }

            let named = self.named_by_obstacle.entry(reason.clone()).or_default();
            let has_room_for_name = !is_many(named.len() + 1);
            if has_room_for_name {
                named.insert(plugin.to_owned());
            }
            if named.contains(plugin) {
                let unprinted = Vec::from_iter(
                    waits
                        .into_iter()
                        .filter(|wait| self.waits.should_print_update(&stage, wait)),
                );
                if let Some((first, others)) = unprinted.split_first() {
                    lines.push(format!("{plugin}  {}", describe_wait(first, others.len())));
                }
            } else if self.waits.should_print(&stage, &code, OTHER_PLUGINS) {
                lines.push(format!(
                    "more plugins wait on {reason}: kctl status -o wide"
                ));
            }
        }
        lines
    }
}

fn describe_shared_result(step: &StepView) -> String {
    let mut result = describe_result(step);
    // Plugins with equal counts share a line, whose count is not their sum.
    if step.name == StepKind::Detach && step.phase == StepPhase::Done {
        result.insert_str(0, "per plugin, ");
    }
    // Leave out the check of traffic, so that equal results can share a line.
    let traffic = format!("{TRAFFIC_SEPARATOR}{}", step.checked);
    result.strip_suffix(&traffic).unwrap_or(&result).to_owned()
}
