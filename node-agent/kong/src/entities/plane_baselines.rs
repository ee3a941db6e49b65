//! Decides whether the data planes of a hybrid cluster run the plugin entities of their control
//! plane.
//!
//! A data plane reports a hash of its configuration, but the control plane does not say which hash
//! is right. So before a write, the agent records on disk a baseline for each data plane: its
//! hash, and the entities that the hash stands for. A data plane that still reports that hash after
//! the entities have changed lacks the change.

use std::collections::BTreeMap;

use kctl_protocol::spec::LatePlane;
use serde::{Deserialize, Serialize};

use crate::admin_api::DataPlane;

/// By the id of the data plane.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct PlaneBaselines(BTreeMap<String, Baseline>);

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Baseline {
    config_hash: String,
    /// Digest of the entities; `None` if the data plane did not get them because it is
    /// incompatible.
    entities: Option<String>,
}

impl PlaneBaselines {
    /// The baseline of the data plane, if it still reports the recorded hash.
    fn baseline(&self, plane: &DataPlane) -> Option<&Baseline> {
        self.0
            .get(&plane.id)
            .filter(|baseline| baseline.config_hash == plane.config_hash)
    }

    /// Whether the data plane needs no new baseline. It needs one if it reports another hash, or if
    /// it was incompatible at the last recording and no longer is.
    pub fn is_up_to_date(&self, plane: &DataPlane) -> bool {
        self.baseline(plane)
            .is_some_and(|baseline| baseline.entities.is_some() || plane.incompatible.is_some())
    }

    /// The baselines to record before a write. `entities` is the digest of the control plane's
    /// entities.
    pub fn before_write(&self, planes: &[DataPlane], entities: String) -> Self {
        let mut baselines = BTreeMap::new();
        for plane in planes {
            let baseline = match self.baseline(plane) {
                // Keep this record: the data plane may still lack an earlier write.
                Some(recorded) if self.is_up_to_date(plane) => recorded.clone(),
                _ => Baseline {
                    config_hash: plane.config_hash.clone(),
                    entities: plane.incompatible.is_none().then(|| entities.clone()),
                },
            };
            baselines.insert(plane.id.clone(), baseline);
        }
        Self(baselines)
    }

    /// The data planes that do not run the entities with the digest `entities`. That includes
    /// disconnected ones, because they can still serve requests.
    pub fn late(&self, mut planes: Vec<DataPlane>, entities: String) -> Vec<LatePlane> {
        planes.retain(|plane| self.is_late(plane, &entities));
        let late = |plane: DataPlane| LatePlane {
            connected: plane.is_connected(),
            id: plane.id,
            name: plane.name,
        };
        planes.into_iter().map(late).collect()
    }

    fn is_late(&self, plane: &DataPlane, current_entities: &str) -> bool {
        if let Some(baseline) = self.baseline(plane)
            && let Some(running_entities) = &baseline.entities
        {
            return running_entities != current_entities;
        }
        // No baseline tells which entities its hash stands for. Assume that it has the current ones
        // if it gets updates at all.
        !receives_updates(plane)
    }
}

/// Whether the data plane gets the control plane's updates. A hash of zeros means that it has no
/// configuration.
fn receives_updates(plane: &DataPlane) -> bool {
    plane.is_connected()
        && plane.incompatible.is_none()
        && plane.config_hash.bytes().any(|digit| digit != b'0')
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn plane(hash: &str) -> DataPlane {
        DataPlane {
            id: String::new(),
            name: String::new(),
            config_hash: hash.to_owned(),
            silent_for: Duration::ZERO,
            incompatible: None,
        }
    }

    fn is_late(baselines: &PlaneBaselines, plane: DataPlane, entities: &str) -> bool {
        !baselines.late(vec![plane], entities.to_owned()).is_empty()
    }

    #[test]
    fn a_data_plane_is_late_until_it_moves_or_the_write_is_undone() {
        // The hash "1" stands for the entities "old". Another hash shows that the write arrived.
        let baselines = PlaneBaselines::default().before_write(&[plane("1")], "old".into());
        assert!(is_late(&baselines, plane("1"), "new"));
        assert!(!is_late(&baselines, plane("2"), "new"));

        // A second write keeps that baseline, so returning to "old" makes the data plane current.
        let baselines = baselines.before_write(&[plane("1")], "new".into());
        assert!(is_late(&baselines, plane("1"), "newer"));
        assert!(!is_late(&baselines, plane("1"), "old"));
    }

    #[test]
    fn without_a_record_the_status_decides() {
        let refusing = DataPlane {
            incompatible: Some("plugin_set_incompatible".into()),
            ..plane("1")
        };
        let cut_off = DataPlane {
            silent_for: Duration::from_secs(75),
            ..plane("1")
        };
        for behind in [refusing.clone(), cut_off, plane("000")] {
            assert!(is_late(&PlaneBaselines::default(), behind, "new"));
        }

        let baselines =
            PlaneBaselines::default().before_write(std::slice::from_ref(&refusing), "new".into());
        assert!(is_late(&baselines, refusing, "old"));
        assert!(!is_late(&baselines, plane("1"), "old"));
    }
}
