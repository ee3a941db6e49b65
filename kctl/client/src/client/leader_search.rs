//! Finds the leader during one call: chooses the member to try next, and decides when to give up.

use std::time::Duration;

use kctl_net::endpoint::is_encrypted;
use kctl_protocol::codes::{Code, Topic};
use kctl_protocol::fault::Fault;
use tokio::time::Instant;
use tonic::Status;
use tonic::service::interceptor::InterceptedService;

use super::ClusterConnection;
use crate::Client;

/// How long to look for a leader before giving up; an election takes a few seconds.
const LEADER_SEARCH_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// If the only endpoint refuses connections, a few retries are enough.
const RETRIES_OF_ONLY_ENDPOINT: usize = 3;

pub(super) struct LeaderSearch<'a> {
    client: &'a Client,
    deadline: Instant,
    /// When the last connection was ready for the call.
    sent_at: Instant,
    /// The time of the longest failed call, which is added to the deadline. A leader may work on a
    /// call for a minute and then fail, and the election of the next one still needs its time.
    longest_call: Duration,
    /// The member that is being asked.
    url: String,
    /// The leader that the last member named.
    leader: Option<String>,
    /// How many tries went to the context's endpoints, which are used in turn.
    endpoint_tries: usize,
    /// How many tries failed because of credentials.
    rejections: usize,
    /// The last fault that a member answered with. It tells the user more than `UNREACHABLE` from
    /// another member.
    last_member_fault: Option<Fault>,
}

impl<'a> LeaderSearch<'a> {
    pub(super) fn start(client: &'a Client) -> Self {
        Self {
            client,
            deadline: Instant::now() + LEADER_SEARCH_TIMEOUT,
            sent_at: Instant::now(),
            longest_call: Duration::ZERO,
            url: String::new(),
            leader: None,
            endpoint_tries: 0,
            rejections: 0,
            last_member_fault: None,
        }
    }

    /// Returns the leader that the last member named, else the next endpoint in turn.
    fn take_next_url(&mut self) -> String {
        if let Some(leader) = self.leader.take() {
            return leader;
        }
        let endpoints = &self.client.context.endpoints;
        let index = self.endpoint_tries % endpoints.len();
        self.endpoint_tries += 1;
        endpoints[index].clone()
    }

    pub(super) async fn connect(&mut self) -> Result<ClusterConnection, Fault> {
        loop {
            self.url = self.take_next_url();
            match self.client.connect(&self.url).await {
                Ok(channel) => {
                    self.sent_at = Instant::now();
                    return Ok(InterceptedService::new(channel, self.client.caller.clone()));
                }
                Err(fault) => self.pause_or_give_up(fault).await?,
            }
        }
    }

    /// Records a member's error and the leader that it names. `Ok` means that the caller retries.
    pub(super) async fn handle_error(&mut self, status: &Status) -> Result<(), Fault> {
        self.longest_call = self.longest_call.max(self.sent_at.elapsed());
        let (mut fault, leader) = Fault::from_status(status);
        if fault.code == Code::UNREACHABLE && !is_encrypted(&self.url) {
            fault = fault.hint("check --server; an encrypted cluster has https:// addresses");
        }
        self.leader = leader.filter(|l| *l != self.url);
        self.last_member_fault = Some(fault.clone());
        self.pause_or_give_up(fault).await
    }

    /// Pauses before the next try; returns the fault if a retry is pointless or time is up.
    async fn pause_or_give_up(&mut self, fault: Fault) -> Result<(), Fault> {
        if is_credentials_error(&fault) {
            self.rejections += 1;
        }
        if !self.is_worth_retrying(&fault) || Instant::now() > self.deadline + self.longest_call {
            return Err(match self.last_member_fault.take() {
                Some(member_fault) if fault.code == Code::UNREACHABLE => member_fault,
                _ => fault,
            });
        }
        // A redirection to the leader needs no pause.
        if self.leader.is_none() {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Ok(())
    }

    fn is_worth_retrying(&self, fault: &Fault) -> bool {
        let endpoints = &self.client.context.endpoints;
        let is_only_endpoint = *endpoints == [self.url.as_str()];
        if fault.code == Code::UNREACHABLE && is_only_endpoint {
            return self.endpoint_tries <= RETRIES_OF_ONLY_ENDPOINT;
        }
        if is_temporary(fault) {
            return true;
        }
        // One member may have a wrong clock or lag behind, so each gets a try with the credentials.
        is_credentials_error(fault) && self.rejections < endpoints.len()
    }
}

/// Whether the same call may succeed at another member.
pub(super) fn may_succeed_elsewhere(fault: &Fault) -> bool {
    is_temporary(fault) || is_credentials_error(fault)
}

fn is_temporary(fault: &Fault) -> bool {
    matches!(
        fault.code,
        Code::NOT_LEADER | Code::NO_QUORUM | Code::UNREACHABLE | Code::SHUTTING_DOWN
    )
}

/// Whether the call failed because of credentials.
fn is_credentials_error(fault: &Fault) -> bool {
    fault.code.is_about(Topic::Certificate) || fault.code == Code::TOKEN_UNKNOWN
}
