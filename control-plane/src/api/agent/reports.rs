//! Handles what a connected agent sends: heartbeats, the status of its node, and answers.
//!
//! Reports go into the leader's in-memory table of nodes. The more agents are connected, the less
//! often the leader asks each for a heartbeat.

use kctl_protocol::certificate::CertificateReport;
use kctl_protocol::proto::agent as pb;
use kctl_protocol::proto::agent::agent_message::Body as FromAgent;
use kctl_protocol::proto::agent::control_message::Body as ToAgent;
use kctl_protocol::spec::NodeStatus;
use kctl_protocol::time::Timestamp;
use kctl_rollout::migrations::{has_unfinished_migrations, may_finish};

use super::handshake::ConnectedAgent;
use super::{AgentStream, SessionEnded};

/// The interval of heartbeats with few agents.
const MIN_HEARTBEAT_MS: u32 = 2_000;
/// The interval of heartbeats with many agents. It is half of an agent's lease for writing to Kong,
/// and half of the silence after which operations name a node as a reason to wait.
const MAX_HEARTBEAT_MS: u32 = 5_000;
/// Most heartbeats a second that the leader wants to receive. They take a few hundredths of a core.
const MAX_HEARTBEATS_PER_SECOND: u32 = 1_000;

impl AgentStream {
    /// `welcome` is the last one that the agent got, with its current heartbeat interval.
    pub(super) async fn handle_message(
        &self,
        agent: &mut ConnectedAgent,
        body: Box<FromAgent>,
        welcome: &mut pb::Welcome,
    ) -> Result<(), SessionEnded> {
        let now = self.member.now();
        match *body {
            FromAgent::Heartbeat(heartbeat) => {
                let ack = pb::Ack { seq: heartbeat.seq };
                self.record_heartbeat(agent, heartbeat, now);
                self.send(ToAgent::Ack(ack)).await?;
                if self.can_finish_migrations(agent) {
                    self.send(ToAgent::FinishMigrations(pb::FinishMigrations {}))
                        .await?;
                }
                self.adjust_heartbeat(welcome).await
            }
            FromAgent::Status(status) => {
                let status: NodeStatus = status.try_into().map_err(|fault| {
                    tracing::warn!(
                        node = %agent.handle.node,
                        %fault,
                        "cannot decode the agent's status"
                    );
                    SessionEnded
                })?;
                // Update the node's replicated record first, if the facts about its Kong changed.
                Box::pin(self.register(&agent.handle.node, &agent.identity, &status))
                    .await
                    .map_err(|_| SessionEnded)?;
                self.member.inventory.ingest(&agent.handle, status, now);
                Ok(())
            }
            FromAgent::References(references) => {
                agent.reference_queries.deliver_answer(references);
                Ok(())
            }
            // Only the first message of a stream may be a hello.
            FromAgent::Hello(_) => Err(SessionEnded),
        }
    }

    /// Sends the agent a new heartbeat interval if it changed by a quarter or more.
    async fn adjust_heartbeat(&self, welcome: &mut pb::Welcome) -> Result<(), SessionEnded> {
        let wanted = heartbeat_ms(self.member.inventory.session_count());
        if wanted.abs_diff(welcome.heartbeat_ms) < wanted / 4 {
            return Ok(());
        }
        welcome.heartbeat_ms = wanted;
        self.send(ToAgent::Welcome(welcome.clone())).await
    }

    /// Whether the node has Kong database migrations to finish, and may do so now.
    fn can_finish_migrations(&self, agent: &ConnectedAgent) -> bool {
        let is_unfinished = self.member.inventory.with_fleet(|fleet| {
            fleet
                .status(&agent.handle.node)
                .is_some_and(has_unfinished_migrations)
        });
        is_unfinished
            && self.member.view(|sources| {
                may_finish(
                    sources.state,
                    sources.fleet,
                    &agent.handle.node,
                    sources.now,
                )
            })
    }

    /// Stores a heartbeat in the inventory, with the reports that it may carry.
    fn record_heartbeat(&self, agent: &ConnectedAgent, heartbeat: pb::Heartbeat, now: Timestamp) {
        let inventory = &self.member.inventory;
        inventory.record_heartbeat(&agent.handle, now);
        if heartbeat.wall_clock_ms > 0 {
            let lead_ms = now.lead_over(Timestamp(heartbeat.wall_clock_ms));
            inventory.report_clock_lead(&agent.handle, lead_ms / 1000);
        }
        if let Some(certificate) = heartbeat.certificate {
            let report = CertificateReport::from_fields(
                certificate.valid_from_ms,
                certificate.valid_until_ms,
                certificate.renewal_failure,
            );
            inventory.report_certificate(&agent.handle, report);
        }
        if let Some(pb::KongRocks { versions, modules }) = heartbeat.kong_rocks {
            let shipped = kctl_protocol::spec::KongLibraries {
                rocks: versions.into_iter().collect(),
                modules: modules.into_iter().collect(),
            };
            inventory.report_shipped(&agent.handle, shipped);
        }
    }
}

/// Heartbeat interval for this number of agents.
pub(super) fn heartbeat_ms(agents: usize) -> u32 {
    let interval_ms = u32::try_from(agents)
        .unwrap_or(u32::MAX)
        .saturating_mul(1_000)
        / MAX_HEARTBEATS_PER_SECOND;
    interval_ms.clamp(MIN_HEARTBEAT_MS, MAX_HEARTBEAT_MS)
}
