//! Imitates Kong's hybrid mode: a Kong control plane sends its configuration to its data planes.
//!
//! Kong pushes it over a WebSocket with mutual TLS. Here data planes poll several times a second
//! over plain HTTP. What is sent, who gets it, and what both sides report are the same as with
//! Kong.

mod control;
mod data;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::kong::node::WorkerState;

pub use control::{answer_poll, data_planes};
pub use data::follow_control_plane;

/// The path that data planes poll, on the control plane's `cluster_listen`.
const POLL_PATH: &str = "/v1/outlet";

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
fn plugin_versions(worker: &WorkerState) -> Option<BTreeMap<String, String>> {
    let plugins = worker.engine.loaded_plugins().ok()?;
    Some(
        plugins
            .into_iter()
            .map(|plugin| (plugin.name, plugin.version))
            .collect(),
    )
}
