//! A watch compares the traffic before and after a change. This module says which requests it still
//! waits for, limits that wait, and describes it to the user.

use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::name::NodeId;
use kctl_protocol::routes::ROUTE_WATCH_MS;
use kctl_protocol::time::Timestamp;
use kctl_state::state::model::Group;

use super::BRIEF_WATCH_MS;
use crate::waiting::WaitingOn;

/// What a watch still waits for. Later variants are more specific, so callers pick with `max` the
/// one reason that the user sees.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Awaited {
    /// Any requests.
    Requests,
    /// Requests on these places, such as "route pay" or "service shop".
    RequestsOn(Vec<String>),
    /// More requests, to tell whether some unusual or slow answers are chance.
    Proof,
}

/// Chooses the longest time of a watch. The change's `max_watch_ms` takes precedence over the
/// group's.
pub(crate) fn choose_limit_ms(max_watch_ms: Option<u64>, group: Option<&Group>) -> u64 {
    let of_group = group.and_then(|group| group.max_watch_ms);
    max_watch_ms.or(of_group).unwrap_or(ROUTE_WATCH_MS)
}

/// The time that a watch has.
#[derive(Clone, Copy, Debug)]
pub(in crate::traffic) struct WatchTime {
    pub started_at: Timestamp,
    pub now: Timestamp,
    pub limit_ms: u64,
}

impl WatchTime {
    pub fn watched_ms(self) -> u64 {
        self.now.since(self.started_at)
    }

    pub fn is_over(self) -> bool {
        self.watched_ms() >= self.limit_ms
    }

    /// Builds the reason for waiting that the user sees.
    pub fn wait_for(self, awaited: &Awaited, node: Option<&NodeId>) -> WaitingOn {
        // A node is often slow in its first moments. So mention unusual answers only once they
        // have extended the watch beyond its shortest length, and date the wait from then.
        let extended_at = self.started_at.plus_ms(BRIEF_WATCH_MS);
        let is_extended = *awaited == Awaited::Proof && self.now >= extended_at;
        let since = if is_extended {
            extended_at
        } else {
            self.started_at
        };
        let evidence = match awaited {
            Awaited::Proof if is_extended => {
                "more requests, to tell whether some unusual answers are chance".to_owned()
            }
            Awaited::Requests | Awaited::Proof => "a few requests".to_owned(),
            Awaited::RequestsOn(places) => format!("requests on {}", join_names(places)),
        };
        let seconds = self.limit_ms.div_ceil(1000);
        let message = format!("waiting for {evidence}, for at most {seconds} s");
        WaitingOn::new(node, Code::WATCHING_TRAFFIC, message, since)
    }
}
