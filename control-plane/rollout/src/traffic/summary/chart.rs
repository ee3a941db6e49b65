//! Builds the chart of a traffic summary: the answers on a change's routes, in equal steps of time
//! before and since the change. It is stored, because agents soon forget these figures.

use kctl_protocol::routes::Span;
use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic_notes::{AnswerStep, TrafficNotes};

use crate::traffic::changed_node::ChangedNode;

const STEPS_BEFORE: u32 = 12;
const MAX_STEPS_SINCE: u64 = 12;
const MIN_STEP_MS: u64 = 1_000;

/// Adds the chart to `notes`, unless it is empty. Nodes get a change at different times, so each
/// node's answers are aligned at its own moment of change.
pub(super) fn add_steps(notes: &mut TrafficNotes, nodes: &[ChangedNode<'_>]) {
    let with_routes: Vec<_> = nodes
        .iter()
        .filter_map(|node| Some((node.changed_at, node.routes?)))
        .collect();
    let watched_ms = with_routes
        .iter()
        .map(|(at, routes)| routes.measured_at.since(*at));
    let Some(longest_ms) = watched_ms.max() else {
        return;
    };
    let step_ms = longest_ms
        .div_ceil(MAX_STEPS_SINCE)
        .next_multiple_of(MIN_STEP_MS)
        .max(MIN_STEP_MS);
    let count = u64::from(STEPS_BEFORE) + longest_ms.div_ceil(step_ms).max(1);

    let mut steps = vec![AnswerStep::default(); count as usize];
    for (changed_at, routes) in with_routes {
        let mut start = routes
            .node_time(changed_at)
            .minus_ms(u64::from(STEPS_BEFORE) * step_ms);
        for step in &mut steps {
            let end = start.plus_ms(step_ms);
            for span in &routes.watched.total.spans {
                let within_step =
                    |count: u64| count_until(span, count, end) - count_until(span, count, start);
                step.all += within_step(span.counts.answers());
                step.client_errors += within_step(span.counts.client_errors.into());
                step.server_errors += within_step(span.counts.server_errors.into());
            }
            start = end;
        }
    }
    if steps.iter().any(|step| step.all > 0) {
        notes.steps = steps;
        notes.steps_before = STEPS_BEFORE;
        notes.step_ms = step_ms;
    }
}

/// How many of the span's `count` answers came until `time`, if they came evenly.
fn count_until(span: &Span, count: u64, time: Timestamp) -> u64 {
    if time >= span.last {
        return count;
    }
    count * time.since(span.first) / span.last.since(span.first).max(1)
}
