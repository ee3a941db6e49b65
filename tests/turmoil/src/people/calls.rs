//! The gRPC calls of a simulated user. Members crash and leaders change during a run, so the user
//! follows redirections and tries other members. Installs and removals are repeated until there is
//! an answer.

use std::time::Duration;

use bytes::Bytes;
use kctl_net::network::Timeouts;
use kctl_package::Package;
use kctl_package::upload::messages;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::artifact_service_client::ArtifactServiceClient;
use kctl_protocol::proto::v1::operation_service_client::OperationServiceClient;
use kctl_protocol::proto::v1::plugin_service_client::PluginServiceClient;
use kctl_protocol::proto::v1::{
    InstallRequest, RemoveRequest, RetryRequest, StepInRequest, Target,
};
use rand::RngExt as _;
use tonic::transport::Channel;

use super::{Person, Violation, uuid};
use crate::chaos::MEMBERS;
use crate::run::url;
use crate::world::now_ms;

const TIMEOUTS: Timeouts = Timeouts {
    connect: Duration::from_secs(1),
    keepalive: Duration::from_secs(2),
};
/// Timeout of one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(6);
/// After so many rejections the user does something else.
const MAX_REJECTIONS: u32 = 25;

impl Person {
    /// Makes one call to the member that probably leads.
    pub(super) async fn call<T, F: Future<Output = Result<tonic::Response<T>, tonic::Status>>>(
        &mut self,
        call: impl FnOnce(Channel) -> F,
    ) -> Result<T, Fault> {
        let leader = self.leader.clone();
        let answer = async {
            let channel = self
                .dialer
                .connect(&leader, TIMEOUTS)
                .await
                .map_err(|fault| (fault, None))?;
            match tokio::time::timeout(CALL_TIMEOUT, call(channel)).await {
                Ok(Ok(answer)) => Ok(answer.into_inner()),
                Ok(Err(status)) => Err(Fault::from_status(&status)),
                Err(_) => Err((Fault::new(Code::UNREACHABLE, "no answer in time"), None)),
            }
        };
        // After a failure, turn to the leader that the member has named, or else to the next
        // member.
        answer.await.map_err(|(fault, leader_hint)| {
            self.failed_calls += 1;
            self.leader =
                leader_hint.unwrap_or_else(|| url(MEMBERS[self.failed_calls % MEMBERS.len()]));
            fault
        })
    }

    /// Repeats a call until it succeeds. Returns `None` if the control plane keeps rejecting it.
    pub(super) async fn call_with_retries<
        T,
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    >(
        &mut self,
        call: impl Fn(Channel) -> F,
    ) -> Result<Option<T>, Violation> {
        let since = now_ms();
        let mut rejections = 0;
        loop {
            let fault = match self.call(&call).await {
                Ok(answer) => return Ok(Some(answer)),
                Err(fault) => fault,
            };
            let is_outage = matches!(
                fault.code.as_str(),
                "UNREACHABLE" | "NOT_LEADER" | "NO_QUORUM"
            );
            if !is_outage {
                rejections += 1;
                self.world().log(format!("{}: told {fault}", self.plugin));
            }
            if rejections >= MAX_REJECTIONS {
                return Ok(None);
            }
            if self.is_overdue(since) {
                return Err(format!(
                    "liveness: {} gets no answer without faults: {fault}",
                    self.plugin
                ));
            }
            self.sleep_random(100..1_000).await;
        }
    }

    /// Uploads the package and starts its install. Returns the operation's id, unless it is
    /// rejected.
    pub(super) async fn install(
        &mut self,
        package: &Package,
        request_id: String,
        faults_stopped: bool,
    ) -> Result<Option<String>, Violation> {
        let bytes = Bytes::from(package.to_artifact());
        let no_signature = "";
        let upload = Vec::from_iter(messages(package, &bytes, no_signature));
        let sent = self.call_with_retries(move |channel| {
            let sent = tokio_stream::iter(upload.clone());
            async move { ArtifactServiceClient::new(channel).upload(sent).await }
        });
        if sent.await?.is_none() {
            return Ok(None);
        }

        let request = InstallRequest {
            request_id,
            plugin: self.plugin.to_string(),
            digest: package.digest().to_string(),
            version: package.version.clone(),
            group: "default".into(),
            target: Some(Target {
                all_nodes: true,
                nodes: Vec::new(),
            }),
            policy: Some(self.random_policy(faults_stopped)),
            ..InstallRequest::default()
        };
        let accepted = self.call_with_retries(move |channel| {
            let request = request.clone();
            async move { PluginServiceClient::new(channel).install(request).await }
        });
        Ok(accepted
            .await?
            .and_then(|answer| answer.operation)
            .map(|operation| operation.id))
    }

    /// Starts the plugin's removal. Returns the operation's id, unless it is rejected.
    pub(super) async fn remove(&mut self, request_id: String) -> Result<Option<String>, Violation> {
        let faults_stopped = self.world().faults_stopped;
        let request = RemoveRequest {
            request_id,
            plugin: self.plugin.to_string(),
            group: "default".into(),
            target: Some(Target {
                all_nodes: true,
                nodes: Vec::new(),
            }),
            policy: Some(self.random_policy(faults_stopped)),
            ..RemoveRequest::default()
        };
        let accepted = self.call_with_retries(move |channel| {
            let request = request.clone();
            async move { PluginServiceClient::new(channel).remove(request).await }
        });
        Ok(accepted
            .await?
            .and_then(|answer| answer.operation)
            .map(|operation| operation.id))
    }

    fn intervention_request(&mut self, id: &str) -> StepInRequest {
        StepInRequest {
            request_id: uuid(self.rng.random()),
            id: id.to_owned(),
            ..StepInRequest::default()
        }
    }

    /// Retries an operation that paused because nodes failed.
    pub(super) async fn retry(&mut self, id: &str) {
        let step_in = self.intervention_request(id);
        let request = RetryRequest {
            step_in: Some(step_in),
            failed_only: false,
        };
        if let Err(fault) = self
            .call(|channel| async { OperationServiceClient::new(channel).retry(request).await })
            .await
        {
            self.world()
                .log(format!("{}: no retry: {fault}", self.plugin));
        }
        self.world().count("operations tried again");
    }

    pub(super) async fn abort(&mut self, id: &str) {
        let request = self.intervention_request(id);
        let answer = self
            .call(|channel| async { OperationServiceClient::new(channel).abort(request).await })
            .await;
        let outcome = answer.map_or_else(|fault| fault.code.into(), |view| view.phase);
        self.world()
            .log(format!("{}: abort: {outcome}", self.plugin));
    }
}
