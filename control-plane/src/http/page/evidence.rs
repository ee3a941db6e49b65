//! What clients get from the former release and from the new one, side by side.

use askama::Template;
use kctl_shared::evidence::{self, COLUMNS, Side};
use kctl_shared::proto::v1::{OperationView, TrafficStep};

/// The height of a chart, and the width of each of its steps.
const HEIGHT: u64 = 24;
const STEP: usize = 10;

#[derive(Debug, Template)]
#[template(path = "evidence.html")]
pub(super) struct Evidence<'a> {
    sides: Vec<(Side<'a>, Vec<Column>)>,
}

/// The requests of one step, for each node. The heights are stacked, so 4xx and 5xx lie in front of all requests.
#[derive(Debug)]
struct Column {
    x: usize,
    heights: [(&'static str, u64); 3],
}

impl<'a> Evidence<'a> {
    pub fn new(operation: &'a OperationView) -> Self {
        let sides = evidence::sides(operation);
        let nodes = |side: &Side<'_>| u64::from(side.traffic.nodes.max(1));
        let each = sides.iter().flat_map(|side| {
            side.traffic
                .steps
                .iter()
                .map(|step| step.requests.div_ceil(nodes(side)))
        });
        let highest = each.max().unwrap_or_default().max(1);

        let drawn = sides.into_iter().map(|side| {
            let height = |count: u64| {
                count
                    .saturating_mul(HEIGHT)
                    .div_ceil(highest * nodes(&side))
                    .min(HEIGHT)
            };
            let column = |(at, step): (usize, &TrafficStep)| Column {
                x: at * STEP,
                heights: [
                    ("requests", height(step.requests)),
                    ("rejected", height(step.client_errors + step.server_errors)),
                    ("failed", height(step.server_errors)),
                ],
            };
            let columns = side.traffic.steps.iter().enumerate().map(column).collect();
            (side, columns)
        });
        Self {
            sides: drawn.collect(),
        }
    }
}
