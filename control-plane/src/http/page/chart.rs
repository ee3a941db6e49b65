//! The uncaught errors of a release around its rollout, and those of the former release before it.

use askama::Template;
use kctl_shared::operation::OperationKind;
use kctl_shared::proto::v1::OperationView;
use kctl_shared::time::Timestamp;

use super::code::CodeLink;
use super::moment::{Moment, millis, span};
use super::operation::phase;
use super::summary::what;
use super::{Visit, clip, link};
use crate::metrics::error_history::SLOT_MS;

/// Number of columns, and the size of the drawing.
const COLUMNS: u64 = 60;
const WIDTH: u64 = 600;
const HEIGHT: u64 = 100;
/// The chart shows at least this many milliseconds before and after the rollout.
const MARGIN_MS: u64 = 120_000;

#[derive(Debug, Template)]
#[template(path = "chart.html")]
pub(super) struct Chart<'a> {
    operation: &'a OperationView,
    from: Moment,
    to: Moment,
    /// The time of one column.
    column: String,
    /// Left edge, height and errors of each column that has some.
    columns: Vec<(u64, u64, u64)>,
    highest: u64,
    /// Left edge and width of the rollout, of the time that is not recorded, and of the time to come.
    rollout: (u64, u64),
    unknown: (u64, u64),
    future: (u64, u64),
    /// Errors before, during and after the rollout; `None` where nothing is recorded. The flag is set if only a part of that time is.
    sums: [(&'static str, Option<(u64, bool)>); 3],
}

impl<'a> Chart<'a> {
    pub fn new(operation: &'a OperationView, visit: &Visit) -> Self {
        let slot = |at: u64| at - at % SLOT_MS;
        let now = slot(Timestamp::now().0) + SLOT_MS;
        let start = slot(millis(&operation.created_at).unwrap_or_default());
        let end = millis(&operation.finished_at)
            .map_or(now, |at| slot(at) + SLOT_MS)
            .max(start + SLOT_MS);

        // A column is a whole number of slots, so that steady errors look steady.
        let margin = (end - start).max(MARGIN_MS);
        let column = (end - start + 2 * margin)
            .div_ceil(COLUMNS)
            .next_multiple_of(SLOT_MS);
        let from = start.saturating_sub(margin);
        let to = from + COLUMNS * column;
        let plugin = operation.plugins.first().map_or("", String::as_str);
        let history = visit.shared.state.counters.error_history();
        let mut recorded = history.of(&operation.group, plugin, &operation.version, start..to);
        let former = if operation.kind == OperationKind::Remove {
            &operation.version
        } else {
            &operation.previous_version
        };
        recorded.slots.extend(
            history
                .of(&operation.group, plugin, former, from..start)
                .slots,
        );
        // A release that was rolled back has thrown later only in another attempt.
        recorded
            .slots
            .retain(|(at, _)| *at < end || operation.error.is_none());

        let sum = |from: u64, to: u64| -> u64 {
            recorded
                .slots
                .iter()
                .filter(|(at, _)| (from..to).contains(at))
                .fold(0, |sum, (_, n)| sum.saturating_add(*n))
        };
        let errors: Vec<u64> = (0..COLUMNS)
            .map(|n| sum(from + n * column, from + (n + 1) * column))
            .collect();
        let highest = errors.iter().copied().max().unwrap_or_default();
        let drawn = errors
            .into_iter()
            .zip(0..)
            .filter(|(errors, _)| *errors > 0);
        let height = |errors: u64| (errors.saturating_mul(HEIGHT) / highest).max(2);

        let x = |at: u64| (at.clamp(from, to) - from) * WIDTH / (to - from);
        let area = |from: u64, to: u64| (x(from), x(to) - x(from.min(to)));
        let known = |from: u64, to: u64| {
            (recorded.since < to && from < now).then(|| (sum(from, to), recorded.since > from))
        };
        Self {
            operation,
            from: Moment::at(from),
            to: Moment::at(to),
            column: span(column),
            columns: drawn
                .map(|(errors, n)| (n * WIDTH / COLUMNS, height(errors), errors))
                .collect(),
            highest,
            rollout: area(start, end),
            unknown: area(from, recorded.since),
            future: area(now, to),
            sums: [
                ("before", known(from, start)),
                ("during", known(start, end)),
                ("after", known(end, to)),
            ],
        }
    }
}
