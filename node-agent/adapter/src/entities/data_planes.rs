//! Finds the data planes of a hybrid cluster that are late: they have not received a write.
//!
//! Before a write, the agent records the hash of each data plane's configuration. One that still
//! has this hash after the write is late. The recorded hashes are called baselines.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use kctl_host::durable;
use kctl_kong::admin_api::DataPlane;
use kctl_kong::entities::plane_baselines::PlaneBaselines;
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Entity, Failure, KongRole, LatePlane};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::Instant;

use crate::node::KongNode;

/// A removal calls `follow_deletion` again and again. After a longer gap, it is a new removal.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Shared by all tasks that write entities.
#[derive(Debug, Default)]
pub(crate) struct DataPlanes {
    /// Serializes the updates of the file with the hashes.
    file_lock: tokio::sync::Mutex<()>,
    /// The plugins that are being removed, and have no entities left.
    unused_plugins: Mutex<BTreeMap<PluginName, Unused>>,
}

#[derive(Debug)]
struct Unused {
    since: Instant,
    checked_at: Instant,
}

impl DataPlanes {
    /// Notes that the plugin has no entities. Returns for how long that is known.
    fn record_unused(&self, plugin: &PluginName, now: Instant) -> Duration {
        let mut plugins = self.unused_plugins.lock();
        plugins.retain(|_, unused| now - unused.checked_at < MAX_CHECK_INTERVAL);
        let since = plugins.get(plugin).map_or(now, |unused| unused.since);
        let checked_at = now;
        plugins.insert(plugin.clone(), Unused { since, checked_at });
        now - since
    }

    /// Writes the hashes to disk, so that a restarted agent still has them.
    pub async fn record(&self, node: &KongNode) -> Result<(), Failure> {
        let _file_guard = self.file_lock.lock().await;
        let planes = list(node).await?;
        let baselines = read_baselines(node);
        if planes.iter().all(|plane| baselines.is_up_to_date(plane)) {
            return Ok(());
        }

        // The digest covers the plugin entities that Kong exports to its data planes.
        let entities_digest = node.entities_api()?.exported_digest().await?;
        let new_baselines = baselines.before_write(&planes, entities_digest);
        durable::write_json("data-planes", &baselines_path(node), &new_baselines)
    }

    /// Called repeatedly during the removal of `plugin`. While Kong still has its `entities`, this
    /// records the baselines. Once they are deleted, it returns the data planes that are late.
    ///
    /// # Errors
    /// `DATA_PLANE_BEHIND` while a write may still be on its way, which takes up to `push_time`.
    pub(super) async fn follow_deletion(
        &self,
        node: &KongNode,
        plugin: &PluginName,
        entities: &[Entity],
        push_time: Duration,
    ) -> Result<Vec<LatePlane>, Failure> {
        let planes = list(node).await?;
        if planes.is_empty() {
            return Ok(Vec::new());
        }
        if entities.is_empty() {
            let unused_for = self.record_unused(plugin, Instant::now());
            if unused_for < push_time && planes.iter().any(DataPlane::is_connected) {
                let which = format!("without {plugin}");
                return Err(push_pending_failure(push_time, &which));
            }
            return find_late(node).await;
        }

        // Wait for a recent write to arrive, or the recorded hashes could be from before the plugin
        // was configured. The deletion would bring the same hashes back, and every data plane would
        // seem to be late.
        if entities.iter().filter_map(age).any(|age| age < push_time) {
            let which = format!("of {plugin} that was just written");
            return Err(push_pending_failure(push_time, &which));
        }
        self.record(node).await?;
        self.unused_plugins.lock().remove(plugin);
        Ok(Vec::new())
    }
}

pub(super) async fn find_late(node: &KongNode) -> Result<Vec<LatePlane>, Failure> {
    let planes = list(node).await?;
    if planes.is_empty() {
        return Ok(Vec::new());
    }
    let baselines = read_baselines(node);
    Ok(baselines.late(planes, node.entities_api()?.exported_digest().await?))
}

/// The data planes of this Kong; empty unless it is a control plane.
pub(super) async fn list(node: &KongNode) -> Result<Vec<DataPlane>, Failure> {
    if node.read_prepared()?.role() != KongRole::ControlPlane {
        return Ok(Vec::new());
    }
    node.entities_api()?.data_planes().await
}

fn baselines_path(node: &KongNode) -> PathBuf {
    node.config.state_dir.join("data-planes.json")
}

fn read_baselines(node: &KongNode) -> PlaneBaselines {
    let bytes = std::fs::read(baselines_path(node)).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

fn push_pending_failure(push_time: Duration, which_configuration: &str) -> Failure {
    let message = format!(
        "waiting up to {} s until the data planes have the configuration {which_configuration}",
        push_time.as_secs()
    );
    Failure::new(Code::DATA_PLANE_BEHIND, message)
}

/// For how long Kong has had this version of the entity.
fn age(entity: &Entity) -> Option<Duration> {
    let body: Value = serde_json::from_str(&entity.body).ok()?;
    let written = body["updated_at"]
        .as_f64()
        .or(body["created_at"].as_f64())?;
    let written = SystemTime::UNIX_EPOCH + Duration::try_from_secs_f64(written).ok()?;
    // An entity from the future has the age 0.
    Some(written.elapsed().unwrap_or_default())
}
