//! Finds the route of each request, in the agent's own copy of Kong's routes.
//!
//! Every search also notes whether that copy seems out of date, so that `reading` renews it. A
//! [`RouteKey`] stands for one route, or for several that the access log cannot tell apart.

mod affected;
mod reading;
mod schedule;

use kctl_protocol::routes::{RouteKey, RouteWatches};
use kctl_reconcile::gateway::RouteSets;
use kctl_reconcile::traffic::responses::handover::RouteGroups;
use kctl_router::route_table::{LoggedRequest, Miss, RouteTable};

use self::affected::AffectedRoutes;
use self::reading::ConfigVersion;
pub(super) use self::reading::{read_if_due, read_if_log_is_recent};
use self::schedule::{ReadingReason, ReadingSchedule};
use super::sources::RouteLookup;

/// Kong's status for a request that matches no route.
const NOT_FOUND: u16 = 404;

#[derive(Debug, Default)]
pub(super) struct Routes {
    table: RouteTable,
    /// The configuration from which `table` was read, on a node without a database.
    version: Option<ConfigVersion>,
    /// The most urgent reason to read the routes that requests have given since the last reading.
    reason_from_requests: ReadingReason,
    schedule: ReadingSchedule,
    /// Which routes each change in progress affects.
    affected: AffectedRoutes,
}

impl Routes {
    pub fn find_for_request(&mut self, request: &LoggedRequest<'_>) -> Option<RouteKey> {
        let result = self.table.attribute(request);
        let fits_known_route = match result {
            // A guess fits the path, but not the logged host or method.
            Ok(found) => !found.is_guess,
            // Routes fit, but too many to count the request under one key.
            Err(Miss::TooManyRoutes) => true,
            Err(Miss::NoRoute) => false,
        };
        self.note_request(fits_known_route);

        let found = result.ok()?;
        // If the route has conditions that the log does not show, a 404 may mean that the request
        // did not meet them.
        let has_unseen_conditions = found.is_tentative;
        if has_unseen_conditions && request.status == Some(NOT_FOUND) {
            self.affected.note_unclear_404(found.key);
        }
        Some(found.key)
    }

    /// Finds the route of a connection to the stream proxy.
    pub fn find_for_connection(&mut self, port: Option<u16>) -> Option<RouteKey> {
        let key = self.table.attribute_connection(port);
        self.note_request(key.is_some());
        key
    }

    /// Whether a route for `target` spells out `segment`, the first segment of its path. For
    /// `/plugins/1`, the route `/plugins` does, and the catch-all `/` does not. This tells requests
    /// of clients from those to the Admin API, which may log to the same file.
    pub fn names_segment(&mut self, target: &[u8], segment: &str) -> bool {
        // The route that names it may not have been read yet.
        self.add_reason_to_read(ReadingReason::Traffic);
        self.table.names_segment(target, segment)
    }

    /// For each change that the leader `watches`: the routes that it affects, or the reason why its
    /// requests cannot be counted by route. Leaves out changes whose routes are not looked up yet.
    pub fn select(&mut self, watches: &RouteWatches) -> RouteSets {
        self.affected.report(watches, &mut self.table)
    }

    fn note_request(&mut self, fits_known_route: bool) {
        self.add_reason_to_read(if fits_known_route {
            ReadingReason::Traffic
        } else {
            ReadingReason::UnknownRoute
        });
    }

    fn add_reason_to_read(&mut self, reason: ReadingReason) {
        self.reason_from_requests = self.reason_from_requests.max(reason);
    }
}

impl RouteLookup for Routes {
    /// Finds the route that a label of Kong's metrics names.
    fn find_by_label(&mut self, name_or_id: &str) -> Option<RouteKey> {
        let key = self.table.find_by_label(name_or_id);
        // Requests without a route have an empty label.
        let is_known = key.is_some() || name_or_id.is_empty();
        self.add_reason_to_read(if is_known {
            ReadingReason::Traffic
        } else {
            ReadingReason::UnknownLabel
        });
        key
    }

    fn matches_by_host(&self) -> bool {
        self.table.matches_by_host()
    }

    fn has_grpc_routes(&self) -> bool {
        self.table.has_grpc_routes()
    }

    /// Lists the keys that stand for several HTTP routes.
    fn list_groups(&self) -> RouteGroups {
        self.table.list_shared_keys()
    }
}
