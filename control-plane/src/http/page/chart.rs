//! A column chart of a plugin's uncaught errors before, during and after one rollout.
//!
//! Before the rollout it shows the errors of the former release, and from then on those of the new
//! one. Times are milliseconds since the Unix epoch. They are aligned to the intervals of
//! [`SLOT_MS`] for which the member's error history keeps one count.

use std::ops::Range;

use askama::Template;
use kctl_protocol::operation::OperationKind;
use kctl_protocol::proto::v1::OperationView;
use kctl_protocol::time::Timestamp;

use super::badge::StateBadge;
use super::code::CodeLink;
use super::frame::clip;
use super::moment::{Moment, format_duration, millis};
use super::operation::result_badge;
use super::summary::operation_title;
use super::{PageRequest, link};
use crate::metrics::error_history::{ErrorSlots, SLOT_MS};

/// Number of columns, and the size of the drawing.
const COLUMNS: u64 = 60;
const WIDTH: u64 = 600;
const HEIGHT: u64 = 100;
/// Keeps a column with few errors visible.
const MIN_COLUMN_HEIGHT: u64 = 2;
/// The chart shows at least this many milliseconds before and after the rollout.
const MARGIN_MS: u64 = 120_000;

#[derive(Debug, Template)]
#[template(path = "chart.html")]
pub(super) struct Chart<'a> {
    operation: &'a OperationView,
    result: StateBadge<'a>,
    from: Moment,
    to: Moment,
    column_duration: String,
    /// Only the columns that have errors.
    columns: Vec<Column>,
    /// The errors of the highest column.
    highest: u64,
    rollout: Area,
    /// The time before this member's history begins.
    unknown: Area,
    future: Area,
    /// Errors before, during and after the rollout; `None` where nothing is recorded.
    totals: [(&'static str, Option<Total>); 3],
}

#[derive(Debug)]
struct Column {
    x: u64,
    height: u64,
    errors: u64,
}

/// A shaded span of time.
#[derive(Debug)]
struct Area {
    x: u64,
    width: u64,
}

#[derive(Debug)]
struct Total {
    errors: u64,
    /// Only a part of the period is recorded.
    is_partial: bool,
}

/// The time axis.
struct Axis {
    from: u64,
    to: u64,
    column_ms: u64,
}

impl Axis {
    fn around(rollout: &Range<u64>) -> Self {
        let duration = rollout.end - rollout.start;
        let margin = duration.max(MARGIN_MS);
        // A column is a whole number of slots, so that steady errors look steady.
        let column_ms = (duration + 2 * margin)
            .div_ceil(COLUMNS)
            .next_multiple_of(SLOT_MS);
        let from = rollout.start.saturating_sub(margin);
        Self {
            from,
            to: from + COLUMNS * column_ms,
            column_ms,
        }
    }

    fn column_period(&self, index: u64) -> Range<u64> {
        let start = self.from + index * self.column_ms;
        start..start + self.column_ms
    }

    fn x_at(&self, time: u64) -> u64 {
        (time.clamp(self.from, self.to) - self.from) * WIDTH / (self.to - self.from)
    }

    fn area(&self, start: u64, end: u64) -> Area {
        let x = self.x_at(start);
        Area {
            x,
            width: self.x_at(end).saturating_sub(x),
        }
    }
}

impl<'a> Chart<'a> {
    /// `None` if no error is recorded around the rollout.
    pub fn new(operation: &'a OperationView, request: &PageRequest) -> Option<Self> {
        // Rounded up, so that the current slot is not drawn as future.
        let now = slot_start(Timestamp::now().0) + SLOT_MS;
        let rollout = rollout_period(operation, now);
        let axis = Axis::around(&rollout);
        let history = load_errors(operation, &rollout, &axis, request);

        let errors_by_column: Vec<u64> = (0..COLUMNS)
            .map(|index| sum_errors(&history, axis.column_period(index)))
            .collect();
        let highest = errors_by_column.iter().copied().max().unwrap_or_default();
        if highest == 0 {
            return None;
        }

        Some(Self {
            operation,
            result: result_badge(operation, &request.view.plugins),
            from: Moment::at(axis.from),
            to: Moment::at(axis.to),
            column_duration: format_duration(axis.column_ms),
            columns: draw_columns(errors_by_column, highest),
            highest,
            rollout: axis.area(rollout.start, rollout.end),
            unknown: axis.area(axis.from, history.since),
            future: axis.area(now, axis.to),
            totals: [
                ("before", total(&history, axis.from..rollout.start, now)),
                ("during", total(&history, rollout.clone(), now)),
                ("after", total(&history, rollout.end..axis.to, now)),
            ],
        })
    }
}

/// Draws the columns that have errors. One with `highest` errors fills the height of the chart.
fn draw_columns(errors_by_column: Vec<u64>, highest: u64) -> Vec<Column> {
    let mut columns = Vec::new();
    for (index, errors) in errors_by_column.into_iter().enumerate() {
        if errors > 0 {
            columns.push(Column {
                x: index as u64 * WIDTH / COLUMNS,
                height: (errors.saturating_mul(HEIGHT) / highest).max(MIN_COLUMN_HEIGHT),
                errors,
            });
        }
    }
    columns
}

fn slot_start(time: u64) -> u64 {
    time - time % SLOT_MS
}

/// The slots that the operation touches; at least one.
fn rollout_period(operation: &OperationView, now: u64) -> Range<u64> {
    let start = slot_start(millis(&operation.created_at).unwrap_or_default());
    let end = millis(&operation.finished_at).map_or(now, |at| slot_start(at) + SLOT_MS);
    start..end.max(start + SLOT_MS)
}

/// Reads the errors of the former release before the rollout, and of the new one from its start.
fn load_errors(
    operation: &OperationView,
    rollout: &Range<u64>,
    axis: &Axis,
    request: &PageRequest,
) -> ErrorSlots {
    let group = &operation.group;
    let plugin = operation.plugins.first().map_or("", String::as_str);
    // The `version` of a removal is the removed release, which ran before it.
    let former_version = if operation.kind == OperationKind::Remove {
        &operation.version
    } else {
        &operation.previous_version
    };

    let history = request.shared.state.counters.error_history();
    let mut errors = history.query(group, plugin, &operation.version, rollout.start..axis.to);
    let former_errors = history.query(group, plugin, former_version, axis.from..rollout.start);
    errors.slots.extend(former_errors.slots);

    // A failed operation was rolled back. Drop the later errors of its release: they belong to
    // another operation that installed it again.
    if operation.error.is_some() {
        errors.slots.retain(|(at, _)| *at < rollout.end);
    }
    errors
}

fn sum_errors(history: &ErrorSlots, period: Range<u64>) -> u64 {
    history
        .slots
        .iter()
        .filter(|(at, _)| period.contains(at))
        .fold(0, |sum, (_, errors)| sum.saturating_add(*errors))
}

/// `None` if the period ends before the history begins (`since`), or lies in the future.
fn total(history: &ErrorSlots, period: Range<u64>, now: u64) -> Option<Total> {
    if period.end <= history.since || period.start >= now {
        return None;
    }
    Some(Total {
        is_partial: history.since > period.start,
        errors: sum_errors(history, period),
    })
}
