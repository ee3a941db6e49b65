//! Decides whether the data planes of a hybrid cluster run the plugin entities of their control plane.
//!
//! A data plane reports a hash of its configuration, but the control plane does not say which hash is right. So before a
//! write, the agent records on disk which entities each reported hash stands for.

use std::collections::BTreeMap;

use kctl_shared::spec::LatePlane;
use serde::{Deserialize, Serialize};

use crate::gateway::admin_api::DataPlane;

/// By the id of the data plane.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct PlaneBaselines(BTreeMap<String, Baseline>);

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Baseline {
    config_hash: String,
    /// Digest of the entities; `None` if the data plane did not get them because it is incompatible.
    entities: Option<String>,
}

impl PlaneBaselines {
    fn baseline(&self, plane: &DataPlane) -> Option<&Baseline> {
        self.0
            .get(&plane.id)
            .filter(|baseline| baseline.config_hash == plane.config_hash)
    }

    /// Whether [`Self::before_write`] would learn nothing about the data plane.
    pub fn is_unmoved(&self, plane: &DataPlane) -> bool {
        self.baseline(plane)
            .is_some_and(|baseline| baseline.entities.is_some() || plane.incompatible.is_some())
    }

    /// `entities`: the digest of the control plane's entities.
    pub fn before_write(&self, planes: &[DataPlane], entities: String) -> Self {
        let baseline = |plane: &DataPlane| match self.baseline(plane) {
            Some(known) if self.is_unmoved(plane) => known.clone(),
            _ => Baseline {
                config_hash: plane.config_hash.clone(),
                entities: plane.incompatible.is_none().then(|| entities.clone()),
            },
        };
        Self(
            planes
                .iter()
                .map(|plane| (plane.id.clone(), baseline(plane)))
                .collect(),
        )
    }

    /// The data planes that do not run `entities`. Those that are not connected can still serve requests.
    pub fn late(&self, mut planes: Vec<DataPlane>, entities: String) -> Vec<LatePlane> {
        planes.retain(|plane| {
            match self
                .baseline(plane)
                .and_then(|baseline| baseline.entities.as_ref())
            {
                Some(running) => *running != entities,
                None => !follows(plane),
            }
        });
        let late = |plane: DataPlane| LatePlane {
            connected: plane.is_connected(),
            id: plane.id,
            name: plane.name,
        };
        planes.into_iter().map(late).collect()
    }
}

/// A hash of zeros means that it has no configuration.
fn follows(plane: &DataPlane) -> bool {
    plane.is_connected()
        && plane.incompatible.is_none()
        && plane.config_hash.bytes().any(|digit| digit != b'0')
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn plane(hash: &str) -> DataPlane {
        let (id, name, silent_for, incompatible) = Default::default();
        DataPlane {
            id,
            name,
            config_hash: hash.to_owned(),
            silent_for,
            incompatible,
        }
    }

    fn is_late(known: &PlaneBaselines, plane: DataPlane, entities: &str) -> bool {
        !known.late(vec![plane], entities.to_owned()).is_empty()
    }

    #[test]
    fn a_data_plane_is_late_until_it_moves_or_the_write_is_undone() {
        let known = PlaneBaselines::default().before_write(&[plane("1")], "old".into());
        assert!(is_late(&known, plane("1"), "new"));
        assert!(!is_late(&known, plane("2"), "new"));

        let known = known.before_write(&[plane("1")], "new".into());
        assert!(is_late(&known, plane("1"), "newer"));
        assert!(!is_late(&known, plane("1"), "old"));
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

        let known =
            PlaneBaselines::default().before_write(std::slice::from_ref(&refusing), "new".into());
        assert!(is_late(&known, refusing, "old"));
        assert!(!is_late(&known, plane("1"), "old"));
    }
}
