//! Gives the HTTP side its data about this member.

use std::sync::Arc;

use kctl_net::tls::Bearer;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::PluginName;
use kctl_shared::proto::v1::operation_service_client::OperationServiceClient;
use kctl_shared::proto::v1::{StatusView, StepInRequest};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::access::{Authorizer, CertificateNames, may_read_artifact};
use crate::artifacts::Artifacts;
use crate::config::Config;
use crate::http::{Gauges, HttpState, InterventionCall, hosts_for};
use crate::raft::PEER_TIMEOUTS;
use crate::status_publisher::StatusPublisher;
use crate::vault::Vault;

pub fn http_state(
    publisher: &StatusPublisher,
    views: watch::Receiver<Arc<StatusView>>,
    config: &Config,
    artifacts: Artifacts,
    authorizer: Authorizer,
    vault: Vault,
    shutdown: CancellationToken,
) -> HttpState {
    let (ready, gauges, ended, operation) =
        (publisher.clone(), publisher.clone(), publisher.clone(), publisher.clone());
    let history = publisher.clone();
    let (audited, read, acted) = (publisher.clone(), publisher.clone(), publisher.clone());
    HttpState {
        views,
        member: config.id,
        version: env!("CARGO_PKG_VERSION"),
        ready: Arc::new(move || match ready.leader_url() {
            Some(_) => Ok(()),
            None => Err(Fault::new(Code::NO_QUORUM, "no leader is known").hint("kctl cluster status")),
        }),
        gauges: Arc::new(move || Gauges {
            term: gauges.consensus.term(),
            leads: gauges.leads(),
            applied_index: gauges.consensus.applied_index(),
        }),
        ended: Arc::new(move |limit| {
            ended.view(|s| {
                let newest = s.state.ended.iter().rev().take(limit);
                newest.filter_map(|id| s.state.operations.get(id)).map(|o| s.operation(o)).collect()
            })
        }),
        operation: Arc::new(move |id| operation.view(|s| s.state.operations.get(id).map(|o| s.operation(o)))),
        artifact: Arc::new(move |digest, caller| {
            let allowed = caller.map_or(Ok(()), |caller| {
                read.consensus.with_state(|s| may_read_artifact(&caller, s, &digest))
            });
            let artifacts = artifacts.clone();
            Box::pin(async move {
                allowed?;
                artifacts.lend(&digest).await
            })
        }),
        intervene: Arc::new(move |call| Box::pin(intervene(acted.clone(), call))),
        authorizer: Some(authorizer),
        vault: Some(vault),
        history: Arc::new(move |group, plugin| {
            let Ok(plugin) = PluginName::parse(plugin) else { return Vec::new() };
            history.view(|s| {
                let groups =
                    s.state.groups.keys().filter(|g| group.is_none_or(|wanted| g.as_str() == wanted));
                groups.flat_map(|g| s.history(g, &plugin)).collect()
            })
        }),
        audit: Arc::new(move |asked| audited.view(|s| s.audit(asked))),
        allowed_hosts: hosts_for(
            config.listen.http,
            CertificateNames::of(config).into_iter().flat_map(|n| n.configured),
        ),
        shutdown,
    }
}

/// Asks the leader on behalf of the person who pressed the button.
async fn intervene(publisher: StatusPublisher, call: InterventionCall) -> Result<(), Fault> {
    let leader = publisher.leader_url().ok_or_else(|| Fault::new(Code::NO_QUORUM, "no leader is known"))?;
    let channel = publisher.dialer.connect(&leader, PEER_TIMEOUTS).await?;
    let mut client = OperationServiceClient::with_interceptor(channel, Bearer::new(&call.token)?);
    let asked = StepInRequest {
        id: call.operation,
        reason: call.reason,
        request_id: uuid::Uuid::new_v4().to_string(),
        ..StepInRequest::default()
    };
    let answer = match call.verb.as_str() {
        "pause" => client.pause(asked).await,
        "resume" => client.resume(asked).await,
        "abort" => client.abort(asked).await,
        other => return Err(Fault::new(Code::NOT_FOUND, format!("there is no action {other:?}"))),
    };
    answer.map(drop).map_err(|status| Fault::from_status(&status).0)
}
