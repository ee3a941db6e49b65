//! Sends a probe through the node's own proxy.

use kctl_shared::probe::Probe;

use super::Kong;
use crate::gateway::admin_api::AdminApi;
use crate::gateway::listen::Listener;

impl Kong {
    /// `None` on a node without an HTTP proxy.
    pub(super) async fn probed(&self, probe: &Probe) -> Option<Result<(), String>> {
        let armed = self.armed().ok()?;
        let listener = Listener::parse(armed.get("proxy_listen"));
        if listener == Listener::Off || armed.role() == "control_plane" {
            return None;
        }

        let answered =
            match listener.address().and_then(|address| AdminApi::new(address, self.limits.http).ok()) {
                Some(proxy) => proxy.status_of(probe).await,
                None => Err("the agent cannot use any listener of proxy_listen".into()),
            };
        Some(
            answered
                .map_err(|why| format!("the probe {probe} got no answer: {why}"))
                .and_then(|s| probe.check(s)),
        )
    }
}
