//! Tells from its settings whether a Kong can have traffic.

use kctl_kong::conf::kong_env::KongEnv;
use kctl_shared::spec::KongRole;

/// Whether this Kong serves clients, over HTTP or as a stream proxy.
pub(super) fn has_proxy(prepared: &KongEnv) -> bool {
    let is_off = |key| {
        prepared
            .get(key)
            .is_some_and(|listen| listen.trim() == "off")
    };
    let are_listeners_off = is_off("proxy_listen") && is_off("stream_listen");
    prepared.role() != KongRole::ControlPlane && !are_listeners_off
}
