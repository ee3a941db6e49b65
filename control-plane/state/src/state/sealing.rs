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
/// The last two parameters say which keys the leader saw. `sealing` preserves only those, so data
/// that was sealed with any other key would become unreadable.
pub(super) fn change(
    state: &mut ClusterState,
    sealing: Sealing,
    expected_file_key_id: Option<&str>,
    expects_generated_key: bool,
) -> Result<Vec<Event>, Rejection> {
    let file_key_id = state.sealing.as_ref().map(|sealing| sealing.key.as_str());
    // `sealing_key` is the key that the cluster generates if the members have no key file.
    if file_key_id != expected_file_key_id || state.sealing_key.is_some() != expects_generated_key {
        return Err(superseded(
            "the cluster's sealing key has changed in the meantime",
        ));
    }

    state.sealing = Some(sealing);
    state.sealing_key = None;
    Ok(vec![Event::SealingKeyChanged])
}
