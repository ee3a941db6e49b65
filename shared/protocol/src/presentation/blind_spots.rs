//! Words what kctl cannot see of requests, for plans, `kctl status` and `kctl doctor`.
//!
//! kctl judges a change by the responses on the routes that it affects. It reads them from Kong's
//! access log, whose format may lack some fields.

use crate::codes::Code;
use crate::traffic::BlindSpots;
use crate::word_enum;

word_enum! {
    /// The fields of [`BlindSpots`] that are about HTTP, gravest first.
    #[derive(PartialOrd, Ord)]
    pub enum Unseen {
        Statuses = "statuses",
        /// Without its path, no request can be attributed to a route.
        Paths = "paths",
        GrpcStatuses = "grpc_statuses",
        Hosts = "hosts",
        Times = "times",
    }
}

impl Unseen {
    pub fn code(self) -> Code {
        match self {
            Self::Statuses => Code::STATUSES_UNSEEN,
            Self::Paths | Self::GrpcStatuses | Self::Hosts | Self::Times => {
                Code::ACCESS_LOG_INCOMPLETE
            }
        }
    }

    /// Whether kctl can judge the status codes on the affected routes despite this blind spot.
    pub fn is_minor(self) -> bool {
        matches!(self, Self::Hosts | Self::Times)
    }

    fn noun(self) -> &'static str {
        match self {
            Self::Statuses => "status codes",
            Self::Paths => "routes",
            Self::GrpcStatuses => "the outcome of gRPC calls",
            Self::Hosts => "hosts",
            Self::Times => "times by route",
        }
    }
}

/// Lists the blind spots of a node with their causes, gravest first. Without statuses or paths, the
/// lesser ones make no difference and are left out.
pub fn list(spots: &BlindSpots) -> Vec<(Unseen, &str)> {
    if let Some(cause) = &spots.statuses {
        return vec![(Unseen::Statuses, cause)];
    }
    if let Some(cause) = &spots.paths {
        return vec![(Unseen::Paths, cause)];
    }
    [
        (Unseen::GrpcStatuses, &spots.grpc_statuses),
        (Unseen::Hosts, &spots.hosts),
        (Unseen::Times, &spots.times),
    ]
    .into_iter()
    .filter_map(|(unseen, cause)| Some((unseen, cause.as_deref()?)))
    .collect()
}

/// Such as "kctl does not see hosts (the access log has no $host)".
pub fn describe(spots: impl IntoIterator<Item = (Unseen, impl AsRef<str>)>) -> String {
    let parts: Vec<_> = spots
        .into_iter()
        .map(|(unseen, cause)| format!("{} ({})", unseen.noun(), cause.as_ref()))
        .collect();
    format!("kctl does not see {}", parts.join(" or "))
}
