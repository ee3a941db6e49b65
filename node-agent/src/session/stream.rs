//! Serves an open stream to the leader, from `Welcome` until it ends.
//!
//! The agent sends heartbeats and changes of its status. The leader sends specs, acknowledges the
//! heartbeats, and asks for small jobs. Each acknowledgement renews the lease under which the node
//! may write plugin configurations to Kong. A *spec* is the node's desired state.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use kctl_protocol::certificate::CertificateReport;
use kctl_protocol::proto::agent::control_message::Body as ControlBody;
use kctl_protocol::proto::agent::{self as pb, agent_message::Body as AgentBody};
use kctl_protocol::routes::RouteWatches;
use kctl_protocol::spec::{KongLibraries, NodeSpec, NodeStatus};
use kctl_protocol::word::{Tone, mark};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, Interval, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use super::{AgentSession, SessionEnd};
use crate::certificates::AfterRenewal;

/// How many missing acknowledgements make the agent try another member.
const MAX_MISSED_ACKS: u64 = 3;
/// The agent sends heartbeats no faster than this, whatever the leader asks for.
const MIN_HEARTBEAT_MS: u32 = 100;
/// The least time between two statuses while a plugin is in the middle of a step.
const PROGRESS_DEBOUNCE: Duration = Duration::from_millis(50);
/// The least time before a status with a step's result. It is short, because a rollout may wait.
const RESULT_DEBOUNCE: Duration = Duration::from_millis(5);

/// The state of one stream. A method that returns `Err` ends the stream.
pub(super) struct OpenStream<'a> {
    session: &'a AgentSession,
    outgoing: &'a mpsc::Sender<pb::AgentMessage>,
    status: watch::Receiver<NodeStatus>,
    status_sent_at: Instant,
    lease_duration: Duration,
    heartbeat_timer: Interval,
    /// The number of the last heartbeat that was sent.
    sent_seq: u64,
    /// The number of the last heartbeat that the leader has acknowledged.
    acked_seq: u64,
    /// The number and the time of each heartbeat that is not acknowledged yet, oldest first.
    unacked_heartbeats: VecDeque<(u64, Instant)>,
    /// The cluster's certificate authorities; empty until the leader has sent them.
    trusted_authorities: String,
    reported_certificate: Option<CertificateReport>,
    reported_rocks: Option<Arc<KongLibraries>>,
    /// Cancelled when the stream ends.
    end: CancellationToken,
}

impl<'a> OpenStream<'a> {
    pub(super) fn new(
        session: &'a AgentSession,
        welcome: &pb::Welcome,
        outgoing: &'a mpsc::Sender<pb::AgentMessage>,
        status: watch::Receiver<NodeStatus>,
    ) -> Self {
        Self {
            session,
            outgoing,
            status,
            // `Hello` contained the present status.
            status_sent_at: Instant::now(),
            lease_duration: Duration::from_millis(welcome.lease_ms.into()),
            heartbeat_timer: start_heartbeat_timer(welcome, Duration::ZERO),
            sent_seq: 0,
            acked_seq: 0,
            unacked_heartbeats: VecDeque::new(),
            trusted_authorities: String::new(),
            reported_certificate: None,
            reported_rocks: None,
            end: CancellationToken::new(),
        }
    }

    pub(super) async fn serve(
        mut self,
        incoming: &mut tonic::Streaming<pb::ControlMessage>,
    ) -> SessionEnd {
        let _end_guard = self.end.clone().drop_guard();
        loop {
            // All three waits are cancel-safe. tonic's `message` keeps a partly read frame.
            let outcome = tokio::select! {
                _ = self.heartbeat_timer.tick() => self.send_heartbeat().await,
                changed = self.status.changed() => match changed {
                    Ok(()) => self.send_status().await,
                    Err(_) => Err(SessionEnd::Closed),
                },
                message = incoming.message() => match message {
                    Ok(Some(pb::ControlMessage { body: Some(body) })) => self.handle(body).await,
                    Ok(_) | Err(_) => Err(SessionEnd::Closed),
                },
            };
            if let Err(end) = outcome {
                return end;
            }
        }
    }

    async fn send(&self, body: AgentBody) -> Result<(), SessionEnd> {
        let message = pb::AgentMessage { body: Some(body) };
        self.outgoing
            .send(message)
            .await
            .map_err(|_| SessionEnd::Closed)
    }

    async fn send_heartbeat(&mut self) -> Result<(), SessionEnd> {
        if self.sent_seq >= self.acked_seq + MAX_MISSED_ACKS {
            return Err(SessionEnd::Failed("heartbeats are not acknowledged".into()));
        }
        // The heartbeat timer also serves to check the certificate's age.
        self.renew_certificate().await?;

        self.sent_seq += 1;
        self.unacked_heartbeats
            .push_back((self.sent_seq, Instant::now()));
        let heartbeat = pb::Heartbeat {
            seq: self.sent_seq,
            wall_clock_ms: kctl_protocol::time::Timestamp::now().0,
            certificate: self.take_certificate_change(),
            kong_rocks: self.take_rocks_change(),
        };
        self.send(AgentBody::Heartbeat(heartbeat)).await
    }

    /// Sends the status. If the last one was sent a moment ago, first waits for further changes.
    async fn send_status(&mut self) -> Result<(), SessionEnd> {
        // While a step is in progress, wait for its result, but not beyond the deadline.
        let deadline = self.status_sent_at + PROGRESS_DEBOUNCE;
        drop(tokio::time::timeout_at(deadline, self.status.wait_for(is_at_rest)).await);

        // Even a result is sent no sooner than `RESULT_DEBOUNCE` after the last status.
        if self.status_sent_at.elapsed() < RESULT_DEBOUNCE {
            tokio::time::sleep_until(self.status_sent_at + RESULT_DEBOUNCE).await;
        }

        self.status_sent_at = Instant::now();
        let status = self.status.borrow_and_update().clone();
        self.send(AgentBody::Status((&status).into())).await
    }

    /// Handles a message of the leader. Jobs get tasks of their own, so that the stream continues.
    /// A session that only fetches a spec before Kong starts has no `monitor`, `references` or
    /// `configs`, and ignores their jobs.
    async fn handle(&mut self, body: ControlBody) -> Result<(), SessionEnd> {
        let session = self.session;
        match body {
            ControlBody::Spec(spec) => match NodeSpec::try_from(spec) {
                Ok(spec) => session
                    .specs
                    .send(spec)
                    .await
                    .map_err(|_| SessionEnd::Closed)?,
                Err(fault) => tracing::error!(%fault, "unreadable spec"),
            },
            ControlBody::WatchRoutes(watches) => match watches.try_into() {
                Ok(watches) => self.watch_routes(watches),
                Err(fault) => tracing::error!(%fault, "unreadable list of routes to watch"),
            },
            ControlBody::Ack(ack) => self.renew_lease(ack.seq),
            ControlBody::NotLeader(redirect) => {
                return Err(SessionEnd::Redirected(redirect.leader));
            }
            ControlBody::Refused(refused) => return Err(refused.into()),
            // The leader wants the files of a plugin that the agent has found on the node.
            ControlBody::Collect(request) => session.spawn_upload(request),
            ControlBody::FindReferences(request) => self.spawn_reference_search(request),
            ControlBody::CompareConfigs(request) => {
                if let Some(configs) = session.configs.clone() {
                    let end = self.end.clone();
                    tokio::spawn(async move { configs.answer(request.question, &end).await });
                }
            }
            ControlBody::FinishMigrations(_) => {
                if let Some(references) = session.references.clone() {
                    tokio::spawn(async move { references.finish_migrations().await });
                }
            }
            ControlBody::Members(members) => session.members.learn(members.urls),
            ControlBody::Trust(trust) => {
                self.trusted_authorities = trust.trusted;
                self.renew_certificate().await?;
            }
            // The leader changes the heartbeat interval with the number of agents.
            ControlBody::Welcome(welcome) => {
                self.heartbeat_timer = start_heartbeat_timer(&welcome, heartbeat_period(&welcome));
            }
        }
        Ok(())
    }

    /// Tells the traffic monitor on which of Kong's routes the leader wants reports.
    fn watch_routes(&self, watches: RouteWatches) {
        if let Some(monitor) = &self.session.monitor {
            monitor.watch_routes(watches);
        }
    }

    /// Finds what in Kong still uses a plugin, and sends the answer on this stream.
    fn spawn_reference_search(&self, request: pb::FindReferences) {
        let Some(references) = self.session.references.clone() else {
            return;
        };
        let outgoing = self.outgoing.clone();
        tokio::spawn(async move {
            let body = Some(AgentBody::References(references.find(&request).await));
            let _stream_may_be_closed = outgoing.send(pb::AgentMessage { body }).await;
        });
    }

    /// Renews the lease for the heartbeats up to `acked_seq`. The agent counts the lease from when
    /// it sent a heartbeat, and the leader from its arrival. So the lease always ends here first.
    fn renew_lease(&mut self, acked_seq: u64) {
        self.acked_seq = self.acked_seq.max(acked_seq);
        while let Some(&(seq, sent_at)) = self.unacked_heartbeats.front()
            && seq <= self.acked_seq
        {
            self.unacked_heartbeats.pop_front();
            self.session
                .lease
                .send_replace(Some(sent_at + self.lease_duration));
        }
    }

    /// Renews the node's certificate if that is due. Ends the stream if the agent must reconnect to
    /// present the new one.
    async fn renew_certificate(&self) -> Result<(), SessionEnd> {
        let session = self.session;
        let member = session.current.borrow().grpc.clone();
        match session
            .certificates
            .renew(&self.trusted_authorities, &session.dialer, &member)
            .await
        {
            Ok(AfterRenewal::Reconnect) => Err(SessionEnd::Closed),
            Ok(AfterRenewal::KeepSession) => Ok(()),
            Err(fault) => {
                tracing::warn!(%fault, "cannot renew this node's certificate; retrying");
                Ok(())
            }
        }
    }

    /// The state of the node's certificate, unless this stream has reported it already.
    fn take_certificate_change(&mut self) -> Option<pb::CertificateReport> {
        let report = self.session.certificates.keys().report()?;
        if self.reported_certificate.as_ref() == Some(&report) {
            return None;
        }
        self.reported_certificate = Some(report.clone());
        Some(pb::CertificateReport {
            valid_from_ms: report.validity.from.0,
            valid_until_ms: report.validity.until.0,
            renewal_failure: report.failure,
        })
    }

    /// The rocks that the node's Kong ships, unless this stream has reported them already.
    fn take_rocks_change(&mut self) -> Option<pb::KongRocks> {
        let shipped = self.session.status.borrow().shipped.clone();
        let previous = self.reported_rocks.replace(shipped.clone());
        if previous.as_ref() == Some(&shipped) {
            return None;
        }
        let KongLibraries { rocks, modules } = KongLibraries::clone(&shipped);
        Some(pb::KongRocks {
            versions: rocks.into_iter().collect(),
            modules: modules.into_iter().collect(),
        })
    }
}

/// Whether no plugin is in the middle of a step.
fn is_at_rest(status: &NodeStatus) -> bool {
    status.plugins.values().all(|plugin| {
        // `word` is the plugin's state, such as `fetching`. The table for displaying states already
        // knows which ones are unfinished work: it gives them the tone `Busy`.
        let (tone, _symbol) = mark(plugin.word.as_str());
        tone != Tone::Busy
    })
}

fn heartbeat_period(welcome: &pb::Welcome) -> Duration {
    Duration::from_millis(welcome.heartbeat_ms.max(MIN_HEARTBEAT_MS).into())
}

fn start_heartbeat_timer(welcome: &pb::Welcome, first_delay: Duration) -> Interval {
    let mut timer =
        tokio::time::interval_at(Instant::now() + first_delay, heartbeat_period(welcome));
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    timer
}
