//! The current status view of this member. The leader makes it; other members follow the leader's.
//!
//! The dashboard, the event stream and `WatchStatus` all read this one watch, so they always agree.

use std::sync::Arc;
use std::time::Duration;

use kctl_inventory::Inventory;
use kctl_net::network::{Dialer, MAX_MESSAGE};
use kctl_net::tls::Keys;
use kctl_protocol::format::Format;
use kctl_protocol::member_state::{MemberRole, MemberState};
use kctl_protocol::proto::v1::cluster_service_client::ClusterServiceClient;
use kctl_protocol::proto::v1::{ClusterView, MemberView, StatusRequest, StatusView};
use kctl_protocol::time::Timestamp;
use kctl_raft::{Consensus, MemberInfo, PEER_TIMEOUTS};
use kctl_rollout::fleet::Fleet;
use kctl_rollout::waiting::WaitingReport;
use kctl_state::state::members::MemberAddress;
use kctl_storage::artifacts::conditions;
use kctl_storage::member_report::MemberReports;
use kctl_storage::vault;
use kctl_views::{ViewSources, clocks};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::access::expiry;

/// Changes closer together than this are combined.
const DEBOUNCE: Duration = Duration::from_millis(50);
/// A view of thousands of nodes takes long to make. The pause after it is this many times as long.
const PAUSE_FACTOR: u32 = 6;
/// Time between views at rest. The view also changes without any event, when a node has been silent
/// for too long.
const TICK: Duration = Duration::from_secs(1);
/// The tick grows by this many times the duration of a view.
const TICK_FACTOR: u32 = 12;

#[derive(Clone, Debug)]
pub struct StatusPublisher {
    pub consensus: Consensus,
    pub inventory: Arc<Inventory>,
    /// Why operations wait, from the leader's last round of planning.
    pub report: watch::Receiver<Arc<WaitingReport>>,
    /// What the members last reported to the leader about themselves.
    pub member_reports: watch::Receiver<MemberReports>,
    pub dialer: Dialer,
    pub keys: Keys,
}

impl StatusPublisher {
    /// The status as this member knows it. Only the leader knows the state of nodes.
    pub fn status(&self) -> StatusView {
        let is_leader = self.consensus.is_leader();
        let empty_fleet = Fleet {
            leader_since: self.consensus.now(),
            ..Fleet::default()
        };
        // Read this first: locking the state twice on one thread deadlocks once a writer waits.
        let cluster = self.cluster();
        self.view(|sources| {
            let fleet = if is_leader {
                sources.fleet
            } else {
                &empty_fleet
            };
            ViewSources { fleet, ..sources }.status(cluster)
        })
    }

    /// Calls `read` with all sources of a view.
    pub fn view<R>(&self, read: impl FnOnce(ViewSources<'_>) -> R) -> R {
        let report = self.report.borrow().clone();
        self.consensus.with_state(|state| {
            self.inventory.with_fleet(|fleet| {
                read(ViewSources {
                    state,
                    fleet,
                    report: &report,
                    now: self.consensus.now(),
                })
            })
        })
    }

    /// The members in Raft's configuration, followed by those that are about to join it.
    fn member_views(&self, leader: Option<u64>, member_reports: &MemberReports) -> Vec<MemberView> {
        let me = self.consensus.id();
        let applied = self.consensus.applied_index();
        // The replicated state has the members that users asked for. Raft's configuration follows.
        let wanted = self.consensus.with_state(|state| state.members.clone());
        let actual = self.consensus.members();

        let joining = wanted
            .iter()
            .filter(|(id, member)| member.is_wanted() && !actual.contains_key(id));
        let joining: Vec<_> = joining
            .map(|(id, member)| joining_member_view(*id, &member.address))
            .collect();

        let members = actual.into_iter().map(|(id, member)| {
            let state = member_state(id, &member, me, leader);
            let role = match wanted.get(&id) {
                Some(record) if !record.is_wanted() => MemberRole::Leaving,
                _ if member.voter => MemberRole::Voter,
                _ => MemberRole::Learner,
            };
            let report = member_reports.get(&id);
            MemberView {
                id,
                address: member.address.grpc,
                role: role.into(),
                state: state.into(),
                applied_index: if id == me {
                    applied
                } else {
                    member.matched.unwrap_or(0)
                },
                http: member.address.http,
                raft: member.address.raft,
                artifacts_missing: report.map(|report| report.artifacts_missing),
                disk: report.and_then(|report| Some(report.disk.as_ref()?.to_view())),
                version: report
                    .map(|report| report.version.clone())
                    .unwrap_or_default(),
                format: report.map_or(0, |report| report.format),
            }
        });
        members.chain(joining).collect()
    }

    /// The members and their health. Only the leader adds expiries and warnings.
    pub fn cluster(&self) -> ClusterView {
        let leadership = self.consensus.watch_leadership().borrow().clone();
        let member_reports = self.member_reports.borrow().clone();
        let mut view = ClusterView {
            leader: leadership.leader,
            term: leadership.term,
            members: self.member_views(leadership.leader, &member_reports),
            epoch: self.consensus.epoch(),
            format: Format::CURRENT.0,
            ..ClusterView::default()
        };

        if leadership.is_leader {
            let authority = self.keys.authority_validity();
            let now = Timestamp::now();
            self.consensus.with_state(|state| {
                expiry::add_expiries(&mut view, &state.access, authority, &member_reports, now);
                view.conditions
                    .extend(vault::keys::conditions(state, &member_reports));
                view.conditions
                    .extend(conditions::find_all(state, &member_reports));
            });
            let leads = member_reports.iter();
            let leads = leads.map(|(id, report)| (*id, report.clock_lead_seconds));
            let wrong_clocks = self
                .inventory
                .with_fleet(|fleet| clocks::find_wrong(&leads.collect(), fleet));
            view.conditions.extend(wrong_clocks);
        }
        view
    }

    /// Keeps `views` up to date.
    pub async fn run(self, views: watch::Sender<Arc<StatusView>>) {
        loop {
            let mut leadership = self.consensus.watch_leadership();
            let is_leader = leadership.borrow_and_update().is_leader;
            // Cancel-safe: a view that was not published is made again.
            tokio::select! {
                changed = leadership.changed() => if changed.is_err() { return },
                () = async {
                    if is_leader {
                        self.publish_own_views(&views).await
                    } else {
                        self.relay_leader_views(&views).await
                    }
                } => {}
            }
        }
    }

    /// On the leader, publishes a new view after each change.
    async fn publish_own_views(&self, views: &watch::Sender<Arc<StatusView>>) {
        let mut applied = self.consensus.watch_applied();
        let mut inventory = self.inventory.watch();
        let mut report = self.report.clone();
        let mut member_reports = self.member_reports.clone();
        let mut follows_change = true;
        loop {
            applied.mark_unchanged();
            inventory.mark_unchanged();
            report.mark_unchanged();
            member_reports.mark_unchanged();
            let started_at = Instant::now();
            publish_if_changed(views, self.status());
            let view_time = started_at.elapsed();
            let next_tick = Instant::now() + TICK + view_time * TICK_FACTOR;

            // The pause only follows a change, so that one after a quiet time shows at once.
            if follows_change {
                tokio::time::sleep(DEBOUNCE.max(view_time * PAUSE_FACTOR)).await;
            }
            let change = tokio::select! {
                changed = applied.changed() => Some(changed),
                changed = inventory.changed() => Some(changed),
                changed = report.changed() => Some(changed),
                changed = member_reports.changed() => Some(changed),
                () = tokio::time::sleep_until(next_tick) => None,
            };
            if let Some(Err(_closed)) = change {
                return;
            }
            follows_change = change.is_some();
        }
    }

    /// Follows the leader's view. While no leader can be reached, it publishes what this member
    /// knows.
    async fn relay_leader_views(&self, views: &watch::Sender<Arc<StatusView>>) {
        loop {
            if let Some(url) = self.consensus.leader_url()
                && let Ok(channel) = self.dialer.connect(&url, PEER_TIMEOUTS).await
                && let mut leader =
                    ClusterServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE)
                && let Ok(stream) = leader.watch_status(StatusRequest {}).await
            {
                let mut stream = stream.into_inner();
                while let Ok(Some(view)) = stream.message().await {
                    publish_if_changed(views, view);
                }
            }
            publish_if_changed(views, self.status());
            tokio::time::sleep(TICK).await;
        }
    }
}

/// The state of member `id`, as member `me` sees it.
fn member_state(id: u64, member: &MemberInfo, me: u64, leader: Option<u64>) -> MemberState {
    if leader == Some(id) {
        return MemberState::Leader;
    }
    if id == me {
        return match leader {
            Some(_) => MemberState::Follower,
            None => MemberState::Candidate,
        };
    }
    match member.reachable {
        Some(true) => MemberState::Follower,
        Some(false) => MemberState::Unreachable,
        None => MemberState::Unknown,
    }
}

/// A member that was accepted but is not in the consensus configuration yet.
fn joining_member_view(id: u64, address: &MemberAddress) -> MemberView {
    MemberView {
        id,
        address: address.grpc.clone(),
        role: MemberRole::Joining.into(),
        state: MemberState::Unknown.into(),
        http: address.http.clone(),
        raft: address.raft.clone(),
        ..MemberView::default()
    }
}

/// Replaces the value of a watch. Its receivers wake only if the new value differs.
pub(crate) fn publish_if_changed<T: PartialEq>(sender: &watch::Sender<Arc<T>>, value: T) {
    sender.send_if_modified(|old| {
        let changed = **old != value;
        if changed {
            *old = Arc::new(value);
        }
        changed
    });
}
