//! The dashboard's charts of traffic, with one column for each time step.
//!
//! [`Evidence`] compares an operation's traffic on the former and the new release. Each release has
//! one row: its figures, and a small chart. The charts show requests per node on one scale, so that
//! they compare although the numbers of nodes differ. A second table has the plugin's routes.
//!
//! [`AnswerChart`] shows the responses on the routes of a change, before and after it.

use askama::Template;
use kctl_protocol::evidence::{self, COLUMNS, TrafficRow};
use kctl_protocol::proto::v1::OperationView;
use kctl_protocol::proto::v1::{TrafficNotesView, TrafficStep};
use kctl_protocol::route_table::{self, RouteResultTable};

use super::moment::format_duration;

/// The height of a chart, and the width of each of its steps.
const HEIGHT: u64 = 24;
const COLUMN_WIDTH: usize = 10;

#[derive(Debug, Template)]
#[template(path = "evidence.html")]
pub(super) struct Evidence<'a> {
    /// The figures and the chart of each release.
    sides: Vec<(TrafficRow<'a>, Vec<Column>)>,
    routes: RouteResultTable,
}

/// The answers on the routes of a change, from before it until the end of its watch.
#[derive(Debug, Template)]
#[template(path = "answers.html")]
pub(super) struct AnswerChart {
    title: String,
    columns: Vec<Column>,
    /// The position of the line that marks the time of the change.
    change_x: usize,
    peak: u64,
    step_ms: u64,
}

impl AnswerChart {
    /// `None` if the watch saw no answer on the routes.
    pub fn new(title: String, notes: &TrafficNotesView) -> Option<Self> {
        let peak = notes.steps.iter().map(|step| step.requests).max()?.max(1);
        Some(Self {
            title,
            columns: draw_steps(&notes.steps, peak),
            change_x: notes.steps_before as usize * COLUMN_WIDTH,
            peak,
            step_ms: notes.step_ms,
        })
    }
}

/// The requests in one time step.
#[derive(Debug)]
struct Column {
    x: usize,
    /// CSS class and height of three overlapping bars: all requests, 4xx plus 5xx, and 5xx.
    heights: [(&'static str, u64); 3],
}

impl<'a> Evidence<'a> {
    pub fn new(operation: &'a OperationView) -> Self {
        let sides = evidence::traffic_rows(operation);
        let peak = sides.iter().map(peak_requests_per_node).max();
        let peak = peak.unwrap_or_default().max(1);

        let sides = sides.into_iter().map(|side| {
            let columns = draw_columns(&side, peak);
            (side, columns)
        });
        Self {
            sides: sides.collect(),
            routes: RouteResultTable::new(operation),
        }
    }
}

fn node_count(side: &TrafficRow<'_>) -> u64 {
    u64::from(side.traffic.nodes.max(1))
}

fn peak_requests_per_node(side: &TrafficRow<'_>) -> u64 {
    let peak = side.traffic.steps.iter().map(|step| step.requests).max();
    peak.unwrap_or_default().div_ceil(node_count(side))
}

/// A column with `peak` requests per node fills the chart's height. Without requests, there is no
/// chart.
fn draw_columns(side: &TrafficRow<'_>, peak: u64) -> Vec<Column> {
    if peak_requests_per_node(side) == 0 {
        return Vec::new();
    }
    draw_steps(&side.traffic.steps, peak * node_count(side))
}

fn draw_steps(steps: &[TrafficStep], full_scale: u64) -> Vec<Column> {
    let height = |count: u64| {
        count
            .saturating_mul(HEIGHT)
            .div_ceil(full_scale)
            .min(HEIGHT)
    };
    steps
        .iter()
        .enumerate()
        .map(|(index, step)| Column {
            x: index * COLUMN_WIDTH,
            heights: [
                ("requests", height(step.requests)),
                ("rejected", height(step.client_errors + step.server_errors)),
                ("failed", height(step.server_errors)),
            ],
        })
        .collect()
}
