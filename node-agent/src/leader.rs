//! Connects to the member that this agent talks to, normally the leader.
//!
//! The agent's session, its stream of specs and reports, finds that member and publishes it as
//! [`CurrentMember`]. Other tasks, such as downloads, then make their own calls to it.

use std::time::Duration;

use kctl_net::network::{Dialer, MAX_MESSAGE, Timeouts};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::NodeId;
use kctl_protocol::proto::agent::agent_service_client::AgentServiceClient;
use tokio::sync::watch;
use tonic::Status;
use tonic::transport::Channel;

pub(crate) const TIMEOUTS: Timeouts = Timeouts {
    connect: Duration::from_secs(2),
    keepalive: Duration::from_secs(5),
};

/// How long a download may stall. It is long because the member may serve thousands of agents at
/// once.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The member of the present session, or the first one to try.
#[derive(Clone, Debug, Default)]
pub struct CurrentMember {
    /// The URL of the member's gRPC service.
    pub grpc: String,
    /// The connection of the session, while there is one.
    pub channel: Option<Channel>,
}

impl CurrentMember {
    /// A member that is known only from the configuration.
    pub fn configured(grpc: &str) -> Self {
        Self {
            grpc: grpc.to_owned(),
            channel: None,
        }
    }

    /// Uses the session's connection if there is one, which saves a TLS handshake.
    pub(crate) async fn connect(&self, dialer: &Dialer) -> Result<Channel, Fault> {
        match &self.channel {
            Some(channel) => Ok(channel.clone()),
            None => dialer.connect(&self.grpc, TIMEOUTS).await,
        }
    }
}

/// Calls the member of the present session.
#[derive(Clone, Debug)]
pub struct LeaderClient {
    pub node: NodeId,
    pub current: watch::Receiver<CurrentMember>,
    pub dialer: Dialer,
}

impl LeaderClient {
    pub(crate) async fn client(&self) -> Result<AgentServiceClient<Channel>, Fault> {
        let member = self.current.borrow().clone();
        member.connect(&self.dialer).await.map(build_client)
    }
}

pub(crate) async fn connect(
    dialer: &Dialer,
    url: &str,
) -> Result<AgentServiceClient<Channel>, Fault> {
    dialer.connect(url, TIMEOUTS).await.map(build_client)
}

pub(crate) fn build_client(channel: Channel) -> AgentServiceClient<Channel> {
    AgentServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE)
}

/// Converts the error of a call. Drops the leader's URL, which a follower may add as a redirect.
pub(crate) fn fault(status: Status) -> Fault {
    let (fault, _leader) = Fault::from_status(&status);
    fault
}

/// Waits for the next part of a download. The whole has no limit, because a link may be slow.
pub(crate) async fn with_stall_timeout<T>(
    url: &str,
    answer: impl Future<Output = Result<T, Status>>,
) -> Result<T, Fault> {
    let answer = tokio::time::timeout(STALL_TIMEOUT, answer).await;
    let answer = answer
        .map_err(|_| Fault::new(Code::UNREACHABLE, format!("{url}: the download stalled")))?;
    answer.map_err(fault)
}
