//! Encodes the whole state for snapshots and backups: one byte with the feature level, then
//! MessagePack with field names.

use kctl_protocol::fault::Fault;
use kctl_protocol::level::FeatureLevel;

use super::model::ClusterState;
use crate::record;

impl ClusterState {
    /// Encodes the state for a snapshot or a backup. The first byte is its feature level, so an
    /// older build rejects it instead of dropping the fields that it does not know.
    ///
    /// # Errors
    /// As [`record::encode`].
    pub fn encoded(&self) -> std::io::Result<Vec<u8>> {
        let mut bytes = record::encode(self)?;
        // The level replaces the version byte of an ordinary record.
        bytes[0] = u8::try_from(self.feature_level.0).map_err(std::io::Error::other)?;
        Ok(bytes)
    }

    /// Checks that this build can decode a state, without decoding it.
    ///
    /// # Errors
    /// `FEATURE_LEVEL`.
    pub fn check_level(bytes: &[u8]) -> Result<(), Fault> {
        FeatureLevel(bytes.first().copied().unwrap_or_default().into())
            .check_supported("the cluster's state")
    }

    /// Decodes a state that [`encoded`](Self::encoded) wrote.
    ///
    /// # Errors
    /// When it is damaged. For a higher level, the error's source is that of [`Self::check_level`].
    pub fn decoded(bytes: &[u8]) -> std::io::Result<Self> {
        Self::check_level(bytes).map_err(std::io::Error::other)?;
        let body = bytes.get(1..).unwrap_or_default();
        let mut state: Self = rmp_serde::from_slice(body).map_err(std::io::Error::other)?;
        // Save memory: share equal names, and drop the details of operations that ended long ago.
        state.compact();
        Ok(state)
    }
}
