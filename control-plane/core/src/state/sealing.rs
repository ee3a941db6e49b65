//! The key that seals the cluster's secrets, when the members have it in a file.
//!
//! A new key encrypts the former keys. So stored data does not change, and members need only the new key.

use super::command::{Event, Rejection};
use super::model::ClusterState;
use super::rejections::outdated;
pub use super::stored::sealing::Sealing;

/// `replaces` and `minted` say which keys the proposer saw. Data of any other key would be lost.
pub(super) fn change(
    state: &mut ClusterState,
    sealing: Sealing,
    replaces: Option<&str>,
    minted: bool,
) -> Result<Vec<Event>, Rejection> {
    let recorded = state.sealing.as_ref().map(|sealing| sealing.key.as_str());
    if (recorded, state.sealing_key.is_some()) != (replaces, minted) {
        return Err(outdated(
            "the cluster's sealing key has changed in the meantime",
        ));
    }

    (state.sealing, state.sealing_key) = (Some(sealing), None);
    Ok(vec![Event::SealingKeyChanged])
}
