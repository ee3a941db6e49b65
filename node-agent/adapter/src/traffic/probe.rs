//! Sends a probe, a request whose status the user has specified, through the node's own proxy.

use kctl_kong::admin_api::listen::{Endpoint, Listener, Server};
use kctl_net::http;
use kctl_protocol::probe::Probe;
use kctl_protocol::time::Timestamp;
use reqwest::Method;

use crate::health::readiness;
use crate::{Kong, entities};

impl Kong {
    /// `None` if the node has no HTTP proxy, or no routes yet.
    pub(super) async fn send_probe(&self, probe: &Probe) -> Option<Result<(), String>> {
        let prepared = self.node.read_prepared().ok()?;
        if entities::is_posted(&self.node, &prepared)
            && self
                .posted
                .awaits_config(readiness(&self.node, &prepared).await.as_ref())
        {
            return None;
        }

        let response = match prepared.listener(Server::Proxy) {
            Listener::Off => return None,
            Listener::Unusable => Err(
                "proxy_listen has no IP address without proxy_protocol; add one on 127.0.0.1"
                    .into(),
            ),
            Listener::Open(proxy) => self.request_status(probe, proxy).await,
        };
        Some(match response {
            Ok(status) => probe.check(status),
            Err(why) => Err(format!("the probe {probe} got no answer: {why}")),
        })
    }

    async fn request_status(&self, probe: &Probe, proxy: Endpoint) -> Result<u16, String> {
        let host = probe.headers.iter().find(|(name, _)| name == "host");
        let proxy = proxy.for_host(host.map_or("", |(_, host)| host));

        let client = proxy
            .client(self.node.limits.http, None)
            .map_err(|failure| failure.message)?;
        let method = probe
            .method
            .parse::<Method>()
            .map_err(|error| error.to_string())?;
        let mut request = client.request(method, format!("{}{}", proxy.url(), probe.path));
        for (name, value) in &probe.headers {
            request = request.header(name, value);
        }

        self.traffic
            .sampler()
            .probes
            .announce(&probe.path, Timestamp::now());
        match request.send().await {
            Ok(response) => {
                let status = response.status().as_u16();
                self.traffic
                    .sampler()
                    .probes
                    .note_status(&probe.path, status);
                Ok(status)
            }
            Err(error) => Err(proxy
                .explain_certificate_error(&error)
                .unwrap_or_else(|| http::failure_reason(&error.without_url()))),
        }
    }
}
