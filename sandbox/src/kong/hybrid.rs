//! Hybrid mode: a control plane sends its configuration to its data planes.
//!
//! Kong pushes it over a WebSocket with mutual TLS. Here data planes poll several times a second over plain HTTP. What
//! is sent, who gets it, and what both sides report are the same as with Kong.

mod control;
mod data;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::kong::node::Node;

pub use control::{data_planes, outlet};
pub use data::follow;

/// The path that data planes poll, on the control plane's `cluster_listen`.
const OUTLET: &str = "/v1/outlet";

/// What a data plane reports about itself.
#[derive(Debug, Serialize, Deserialize)]
struct Hello {
    id: String,
    hostname: String,
    version: String,
    /// Hash of the configuration that it runs.
    config_hash: String,
    labels: BTreeMap<String, String>,
    /// Versions of the plugins that it has loaded.
    plugins: BTreeMap<String, String>,
}

/// Versions of the plugins that a node has loaded.
fn loaded(node: &Node) -> Option<BTreeMap<String, String>> {
    Some(
        node.engine
            .available()
            .ok()?
            .into_iter()
            .map(|(name, version, _)| (name, version))
            .collect(),
    )
}
