//! Lists the facts about requests that neither the access log nor the metrics of Kong's
//! `prometheus` plugin show. Each has its reason, worded for the user.

use kctl_kong::logs::access_log::ChosenLog;
use kctl_protocol::traffic::BlindSpots;

use super::{Missing, RouteLookup, Sources};
use crate::traffic::metrics::Coverage;

const NO_METRIC_TIMES: &str = "the prometheus plugin has no latency_metrics";

impl Sources {
    /// Lists the blind spots of the source that the agent counts from: the access log, or the
    /// metrics if they make up for what is `missing_in_log`.
    pub(super) fn list_blind_spots(
        &self,
        missing_in_log: Missing,
        routes: &impl RouteLookup,
    ) -> BlindSpots {
        // Why the access log lacks the statuses of some requests, if it does.
        let status_gap = self.log.describe_status_gap();
        if self.prefers_metrics(missing_in_log) {
            return self.list_blind_spots_of_metrics(status_gap);
        }
        match &self.log.chosen {
            Ok(log) if self.log.gives_statuses() => BlindSpots {
                statuses: status_gap,
                ..self.list_missing_fields(log, routes)
            },
            // Without a log that gives statuses, paths and times are unknown for the same reason.
            _ => BlindSpots {
                statuses: status_gap.clone(),
                paths: status_gap.clone(),
                times: status_gap,
                ..BlindSpots::default()
            },
        }
    }

    pub(super) fn explain_missing_grpc_statuses(&self, uses_metrics: bool) -> Option<String> {
        match &self.log.chosen {
            Ok(log) if !log.fields.grpc_status => log.describe_grpc_gap(),
            Ok(_) if uses_metrics => Some("the prometheus plugin has no grpc-status".to_owned()),
            Ok(_) => None,
            Err(problem) => Some(problem.to_string()),
        }
    }

    fn list_blind_spots_of_metrics(&self, status_gap: Option<String>) -> BlindSpots {
        let mut spots = BlindSpots::default();
        // The log's gap does not matter if the metrics have the status of most requests.
        if self.metrics.coverage != Coverage::Most {
            spots.statuses = status_gap;
        }
        if !self.metrics.has_times {
            spots.times = Some(NO_METRIC_TIMES.to_owned());
        }
        spots
    }

    fn list_missing_fields(&self, log: &ChosenLog, routes: &dyn RouteLookup) -> BlindSpots {
        let mut spots = BlindSpots::default();
        if !log.fields.path {
            spots.paths = Some(explain_missing(log, "$request"));
        }
        // A log without hosts cannot tell apart routes that differ only by host. The agent hands
        // such routes over to the metrics, which count by route.
        let are_all_counted_by_metrics = self.handover.is_complete;
        let lacks_needed_hosts = !log.fields.host && routes.matches_by_host();
        if lacks_needed_hosts && !are_all_counted_by_metrics {
            spots.hosts = Some(explain_missing(log, "$host"));
        }
        if !log.fields.request_time {
            spots.times = Some(explain_missing(log, "$request_time"));
        } else if self.handover.is_active() && !self.metrics.has_times {
            // The log has times, but the routes that were handed over get theirs from the metrics.
            spots.times = Some(NO_METRIC_TIMES.to_owned());
        }
        spots
    }
}

fn explain_missing(log: &ChosenLog, variable: &str) -> String {
    match &log.format_problem {
        Some(problem) => problem.to_string(),
        None => format!("the access log has no {variable}"),
    }
}
