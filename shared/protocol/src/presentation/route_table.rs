//! Compares the old release with the new one on the plugin's routes, for the terminal and the
//! dashboard. Each cell has both figures: `0 % → 12.5 %`.

use super::evidence::{NO_REQUESTS, UNKNOWN, format_latency, format_percentage};
use crate::plural;
use crate::proto::v1::{OperationView, RouteFigures, RouteView, RoutesView};

/// The title of the column with [`RouteRow::title`].
pub const TITLE: &str = "Route, old → new";
const COLUMNS: [&str; 4] = ["Requests", "4xx", "5xx", "Time"];
/// Follows the name of a route that is not `certain`: its requests may not have run the plugin,
/// for example because the plugin is configured for only one consumer.
const UNCERTAIN_MARK: &str = "*";

#[derive(Debug, Default)]
pub struct RouteResultTable {
    /// The titles of [`RouteRow::figures`].
    pub columns: &'static [&'static str],
    pub rows: Vec<RouteRow>,
    /// Lines below the table. They may stand without any row.
    pub notes: Vec<String>,
}

#[derive(Debug)]
pub struct RouteRow {
    /// Contains a route's name, which a user chose, so escape it for display.
    pub title: String,
    pub figures: Vec<String>,
}

impl RouteResultTable {
    /// Empty until a node runs the new release.
    pub fn new(operation: &OperationView) -> Self {
        let Some(routes) = &operation.routes else {
            return Self::default();
        };
        let columns = choose_columns(routes);

        let mut rows = Vec::new();
        let needs_total = routes.count > 1 && !routes.listed.is_empty();
        if needs_total && let Some(total) = &routes.total {
            let title = format!("all {} routes", routes.count);
            rows.push(build_row(title, total, columns));
        }
        for route in &routes.listed {
            let title = if route.certain {
                route.name.clone()
            } else {
                format!("{} {UNCERTAIN_MARK}", route.name)
            };
            rows.push(build_row(title, route, columns));
        }
        Self {
            columns,
            rows,
            notes: list_notes(routes),
        }
    }
}

/// Leaves out the last column, "Time", if no route has a time.
fn choose_columns(routes: &RoutesView) -> &'static [&'static str] {
    let has_times = routes
        .listed
        .iter()
        .flat_map(|route| route.old.iter().chain(&route.new))
        .any(|figures| figures.time_ms.is_some());
    let [without_time @ .., _] = &COLUMNS;
    if has_times { &COLUMNS } else { without_time }
}

fn build_row(title: String, route: &RouteView, columns: &[&str]) -> RouteRow {
    let figures = std::iter::zip(format_figures(route.old), format_figures(route.new))
        .take(columns.len())
        .map(|(old, new)| format!("{old} → {new}"))
        .collect();
    RouteRow { title, figures }
}

fn format_figures(figures: Option<RouteFigures>) -> [String; COLUMNS.len()] {
    match figures {
        None => [UNKNOWN; COLUMNS.len()].map(str::to_owned),
        Some(RouteFigures { answers: 0, .. }) => {
            ["0", NO_REQUESTS, NO_REQUESTS, NO_REQUESTS].map(str::to_owned)
        }
        Some(figures) => [
            figures.answers.to_string(),
            format_percentage(figures.client_errors, figures.answers),
            format_percentage(figures.server_errors, figures.answers),
            figures.time_ms.map_or(UNKNOWN.to_owned(), format_latency),
        ],
    }
}

/// Explains an empty table, or counts the routes that have no row.
fn list_notes(routes: &RoutesView) -> Vec<String> {
    let why_unknown = &routes.unknown;
    if !why_unknown.is_empty() {
        return vec![format!("no figures by route: {why_unknown}")];
    }
    if routes.count == 0 {
        return vec!["the plugin runs on no route".to_owned()];
    }
    if routes.listed.is_empty() {
        let count = plural::count(routes.count, "route");
        return vec![format!("no request seen on the plugin's {count}")];
    }

    let unlisted = describe_unlisted(routes);
    let mut notes = Vec::new();
    if !unlisted.is_empty() {
        notes.push(unlisted.join("; "));
    }
    if routes.listed.iter().any(|route| !route.certain) {
        notes.push(format!(
            "{UNCERTAIN_MARK} these requests may not have run the plugin, and are not in its total"
        ));
    }
    notes
}

/// Counts the routes without a row: the `omitted` ones had requests, and the `idle` ones had none.
fn describe_unlisted(routes: &RoutesView) -> Vec<String> {
    // The number of idle routes is known only if the agents reported on every route.
    let are_all_reported = routes.idle.is_some();
    let mut clauses = Vec::new();
    if routes.omitted > 0 {
        let bound = if are_all_reported { "" } else { "at least " };
        let count = plural::count(routes.omitted, "more route");
        clauses.push(format!("{bound}{count} had requests"));
    }
    if let Some(idle @ 1..) = routes.idle {
        clauses.push(format!("{} had no request", plural::count(idle, "route")));
    }
    clauses
}
