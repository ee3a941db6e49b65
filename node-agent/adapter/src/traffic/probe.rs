//! Sends a probe, a test request that the user has written, through the node's own proxy. Checks
//! that it gets the status that the user expects.

use std::time::Duration;

use kctl_kong::admin_api::listen::{Endpoint, KongListener, Server};
use kctl_net::http;
use kctl_protocol::probe::Probe;
use kctl_protocol::time::Timestamp;
use kctl_reconcile::gateway::ProbeOutcome;
use parking_lot::Mutex;
use reqwest::Method;
use reqwest::header::LOCATION;

use super::sampler::Sampler;
use crate::entities::{PostedConfigWatch, is_posted};
use crate::health::readiness;
use crate::node::KongNode;

/// Tells the `sampler` of the probe, so that its line in the access log does not count as a
/// client's.
pub(super) async fn send(
    node: &KongNode,
    config_watch: &PostedConfigWatch,
    sampler: &Mutex<Sampler>,
    probe: &Probe,
) -> ProbeOutcome {
    let Ok(settings) = node.read_prepared() else {
        return ProbeOutcome::NotSent;
    };
    // A Kong that is configured through `POST /config` has no routes until the first such request.
    if is_posted(node, &settings) {
        let readiness = readiness(node, &settings).await;
        config_watch.record_readiness(readiness.as_ref());
        if config_watch.awaits_config(readiness.as_ref()) {
            return ProbeOutcome::NotSent;
        }
    }

    let status = match settings.listener(Server::Proxy) {
        KongListener::Off => return ProbeOutcome::NotSent,
        KongListener::Unusable => Err(
            "proxy_listen has no IP address without proxy_protocol; add one on 127.0.0.1".into(),
        ),
        KongListener::Open(proxy) => request_status(probe, proxy, node.limits.http, sampler).await,
    };
    let verdict = match status {
        Ok((status, location)) => probe.check(status, &location),
        Err(why) => Err(format!("the probe {probe} got no answer: {why}")),
    };
    // If Kong's container is shutting down, a failure is not the release's fault.
    match node.unless_stopping(verdict).await {
        Ok(()) => ProbeOutcome::Passed,
        Err(why) => ProbeOutcome::Failed(why),
    }
}

/// Returns the status and the header `location` of the response.
async fn request_status(
    probe: &Probe,
    proxy: Endpoint,
    timeout: Duration,
    sampler: &Mutex<Sampler>,
) -> Result<(u16, String), String> {
    let host = probe.headers.iter().find(|(name, _)| name == "host");
    let proxy = proxy.for_host(host.map_or("", |(_, host)| host));
    let client = proxy.client(timeout, None).map_err(|why| why.message)?;
    let method = probe.method.parse::<Method>();
    let method = method.map_err(|error| error.to_string())?;
    let mut request = client.request(method, format!("{}{}", proxy.url(), probe.path));
    for (name, value) in &probe.headers {
        request = request.header(name, value.as_bytes());
    }

    // The sampler may read the log's line before the response arrives here.
    let now = Timestamp::steady();
    sampler.lock().sent_probes().add(&probe.path, now);
    let response = request.send().await.map_err(|error| {
        let certificate_error = proxy.explain_certificate_error(&error);
        certificate_error.unwrap_or_else(|| http::failure_reason(&error.without_url()))
    })?;
    let status = response.status().as_u16();
    sampler.lock().sent_probes().set_status(&probe.path, status);
    let location = response.headers().get(LOCATION);
    let location = location.and_then(|value| value.to_str().ok());
    Ok((status, location.unwrap_or_default().to_owned()))
}
