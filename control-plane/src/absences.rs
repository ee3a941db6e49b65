//! Logs that a member or the leader is absent: once, then as a rare reminder, and when it is back.

use std::collections::BTreeMap;
use std::time::Duration;

use kctl_protocol::member_state::MemberState;
use kctl_protocol::proto::v1::ClusterView;
use tokio::time::{Instant, sleep};

use crate::status_publisher::StatusPublisher;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A shorter absence is not logged, because an election or a restart takes less.
const GRACE: Duration = Duration::from_secs(3);
const REMINDER_INTERVAL: Duration = Duration::from_hours(1);

struct Absence {
    since: Instant,
    logged_at: Option<Instant>,
}

/// Runs until it is dropped.
pub(crate) async fn keep_logging(publisher: StatusPublisher) {
    let mut absences = BTreeMap::<String, Absence>::new();
    loop {
        sleep(CHECK_INTERVAL).await;
        let presence = check_presence(&publisher.cluster());
        absences.retain(|name, _| presence.contains_key(name));
        for (name, is_present) in presence {
            if !is_present {
                let absence = absences.entry(name.clone()).or_insert(Absence {
                    since: Instant::now(),
                    logged_at: None,
                });
                absence.log_if_due(&name);
            } else if let Some(ended) = absences.remove(&name)
                && ended.logged_at.is_some()
            {
                tracing::info!("{name} answers again");
            }
        }
    }
}

/// Whether each member, and the leader, answers; by its name in the log. A follower cannot tell
/// that of other followers, and leaves them out.
fn check_presence(cluster: &ClusterView) -> BTreeMap<String, bool> {
    let known = cluster
        .members
        .iter()
        .filter(|member| member.state != MemberState::Unknown);
    let members = known.map(|member| {
        let name = format!("member {} ({})", member.id, member.address);
        (name, member.state != MemberState::Unreachable)
    });
    members
        .chain([("the leader".to_owned(), cluster.leader.is_some())])
        .collect()
}

impl Absence {
    fn log_if_due(&mut self, name: &str) {
        let is_due = match self.logged_at {
            Some(at) => at.elapsed() >= REMINDER_INTERVAL,
            None => self.since.elapsed() >= GRACE,
        };
        if is_due {
            self.logged_at = Some(Instant::now());
            let seconds = self.since.elapsed().as_secs();
            tracing::warn!("{name} has not answered for {seconds} s");
        }
    }
}
