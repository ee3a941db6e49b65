//! Checks that the data planes of a hybrid cluster load what changes on their control plane.

use std::borrow::Borrow;
use std::collections::BTreeMap;

use kctl_shared::spec::{Entity, Failure, LatePlane};

use super::Gateway;
use super::admin_api::DataPlane;

/// The hash of the configuration that each data plane ran at some moment, by its id.
pub(super) type Hashes = BTreeMap<String, String>;

pub(super) fn hashes(planes: &[DataPlane]) -> Hashes {
    planes.iter().map(|plane| (plane.id.clone(), plane.config_hash.clone())).collect()
}

/// The data planes that have not loaded a new configuration since they ran those of `former`. A data plane that is not
/// connected can still serve requests, with the configuration that it had last.
pub(super) fn late(planes: Vec<DataPlane>, former: &Hashes) -> Vec<LatePlane> {
    let is_late = |plane: &DataPlane| match former.get(&plane.id) {
        Some(hash) => *hash == plane.config_hash,
        None => !plane.connected,
    };
    let late = planes.into_iter().filter(is_late);
    late.map(|DataPlane { id, name, connected, .. }| LatePlane { id, name, connected }).collect()
}

/// Remembers what the data planes ran before the agent's first write.
#[derive(Debug, Default)]
pub struct Followers {
    former: Option<Hashes>,
    /// Kong has accepted a write since then.
    wrote: bool,
}

impl Followers {
    /// Call it before a write, with all versions of the entities that it changes.
    pub async fn remember(
        &mut self,
        gateway: &dyn Gateway,
        entities: impl Iterator<Item = impl Borrow<Entity>>,
    ) -> Result<(), Failure> {
        if self.former.is_some() {
            return Ok(());
        }
        // The hash stays the same if data planes get none of the entities.
        for entity in entities {
            if gateway.is_exported(entity.borrow()).await? {
                self.former = Some(hashes(&gateway.data_planes().await?));
                break;
            }
        }
        Ok(())
    }

    pub fn wrote(&mut self) {
        self.wrote = true;
    }

    pub async fn late(&self, gateway: &dyn Gateway) -> Result<Vec<LatePlane>, Failure> {
        match &self.former {
            Some(former) if self.wrote && !former.is_empty() => {
                Ok(late(gateway.data_planes().await?, former))
            }
            _ => Ok(Vec::new()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_planes_are_late_until_they_report_another_configuration() {
        let plane = |id: &str, hash: &str, connected| DataPlane {
            id: id.to_owned(),
            name: String::new(),
            config_hash: hash.to_owned(),
            connected,
        };
        let former = hashes(&[plane("a", "1", true), plane("b", "1", true), plane("cut-off", "1", false)]);
        let now = vec![
            plane("a", "2", true),
            plane("b", "1", true),
            plane("cut-off", "1", false),
            plane("new", "2", true),
            plane("unknown", "1", false),
        ];
        let late: Vec<_> = late(now, &former).into_iter().map(|p| (p.id, p.connected)).collect();
        assert_eq!(
            late,
            [("b".to_owned(), true), ("cut-off".to_owned(), false), ("unknown".to_owned(), false)]
        );
    }
}
