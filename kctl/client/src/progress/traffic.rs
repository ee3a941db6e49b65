//! Renders the traffic figures of an operation as tables.

use std::iter::once;

use kctl_protocol::evidence::{self, COLUMNS};
use kctl_protocol::proto::v1::OperationView;
use kctl_protocol::route_table::{self, RouteResultTable};

use crate::output::{prefix_lines, render_table};

/// What clients get from the former release and from the new one: a table of the nodes, and one of
/// the plugin's routes. Empty until a node runs the new release.
pub fn render_traffic_table(view: &OperationView) -> String {
    let releases = evidence::traffic_rows(view)
        .into_iter()
        .map(|row| (row.title, row.figures.into()));
    let routes = RouteResultTable::new(view);
    let route_rows = routes.rows.into_iter().map(|row| (row.title, row.figures));
    render_figures("Release", &COLUMNS, releases)
        + &render_figures(route_table::TITLE, routes.columns, route_rows)
        + &prefix_lines("", &routes.notes)
}

/// Renders rows that each have a title and figures. Empty without rows.
fn render_figures(
    title: &str,
    columns: &[&str],
    rows: impl Iterator<Item = (String, Vec<String>)>,
) -> String {
    // Status classes keep their usual spelling: 5xx.
    let header = once(&title)
        .chain(columns)
        .map(|title| title.to_uppercase().replace("XX", "xx"));
    let mut table: Vec<Vec<String>> = vec![header.collect()];
    table.extend(rows.map(|(title, figures)| once(title).chain(figures).collect()));
    if table.len() > 1 {
        render_table(&table)
    } else {
        String::new()
    }
}
