//! Rotates the key that seals the cluster's secrets, when the members have that key in a file.
//!
//! A new key encrypts the former keys. So stored data does not change, and members need only the
//! new key.

use super::command::{Event, Rejection};
use super::model::ClusterState;
use super::rejections::superseded;
pub use super::stored::sealing::Sealing;

/// Records a new key, unless the cluster's keys have changed since the leader proposed it.
///
/// The leader saw the key with the id `replaces`, and if `minted`, also a key that the cluster had
/// generated itself. `sealing` contains only those, so the data of any other key would be lost.
pub(super) fn change(
    state: &mut ClusterState,
    sealing: Sealing,
    replaces: Option<&str>,
    minted: bool,
) -> Result<Vec<Event>, Rejection> {
    let recorded = state.sealing.as_ref().map(|sealing| sealing.key.as_str());
    if recorded != replaces || state.sealing_key.is_some() != minted {
        return Err(superseded(
            "the cluster's sealing key has changed in the meantime",
        ));
    }

    state.sealing = Some(sealing);
    state.sealing_key = None;
    Ok(vec![Event::SealingKeyChanged])
}
