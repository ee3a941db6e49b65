//! Gives the HTTP side its data about this member.

use std::cmp::Reverse;
use std::sync::Arc;

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::{NodeId, PluginName};
use tonic::service::Routes;

use crate::access::{Authorizer, CertificateNames, may_read_artifact, no_caller};
use crate::api::Api;
use crate::config::Config;
use crate::http::{Gauges, HttpState, hosts_for};
use crate::metrics::Counters;

pub fn http_state(
    api: &Api,
    config: &Config,
    authorizer: Authorizer,
    grpc: Routes,
    counters: Counters,
) -> HttpState {
    let Api { publisher, artifacts, vault, views, shutdown, .. } = api.clone();
    let (ready, gauges, ended, operation) =
        (publisher.clone(), publisher.clone(), publisher.clone(), publisher.clone());
    let history = publisher.clone();
    let (audited, read, outlined) = (publisher.clone(), publisher.clone(), publisher.clone());
    let awaits_token = config.tls.admin_token_file.is_some();
    HttpState {
        views,
        grpc,
        counters,
        member: config.id,
        version: env!("CARGO_PKG_VERSION"),
        ready: Arc::new(move || match ready.leader_url() {
            Some(_) if awaits_token && !ready.consensus.with_state(|s| s.access.is_secured()) => {
                let message = "the new cluster does not have its first administrator's token yet";
                Err(Fault::new(Code::NO_QUORUM, message).hint("try again in a few seconds"))
            }
            Some(_) => Ok(()),
            None => Err(Fault::new(Code::NO_QUORUM, "no leader is known").hint("kctl cluster status")),
        }),
        gauges: Arc::new(move || Gauges {
            term: gauges.consensus.term(),
            leads: gauges.leads(),
            applied_index: gauges.consensus.applied_index(),
        }),
        ended: Arc::new(move |limit, group| {
            ended.view(|s| {
                let newest = s.state.ended.iter().rev().filter_map(|id| s.state.operations.get(id));
                let wanted = newest.filter(|o| group.is_none_or(|group| o.group.as_str() == group));
                wanted.take(limit).map(|o| s.operation(o)).collect()
            })
        }),
        operation: Arc::new(move |id| operation.view(|s| s.state.operations.get(id).map(|o| s.operation(o)))),
        artifact: Arc::new(move |digest, caller| {
            let allowed = caller
                .ok_or_else(no_caller)
                .and_then(|caller| read.consensus.with_state(|s| may_read_artifact(&caller, s, &digest)));
            let artifacts = artifacts.clone();
            Box::pin(async move {
                allowed?;
                artifacts.lend(&digest).await
            })
        }),
        outlines: Arc::new(move |limit, node| {
            let node = node.and_then(|id| NodeId::parse(id).ok());
            outlined.view(|s| {
                let mut all: Vec<_> = s.state.operations.values().collect();
                if let Some(node) = &node {
                    all.retain(|o| o.steps.iter().any(|step| step.nodes.contains_key(node)));
                }
                all.sort_by_key(|o| Reverse((o.created_at, &o.id)));
                all.into_iter().take(limit).map(|o| s.operation_outline(o, node.as_ref())).collect()
            })
        }),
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
