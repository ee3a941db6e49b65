//! Encodes the whole state for snapshots and backups: one byte with its format, then
//! MessagePack with field names.

use kctl_protocol::fault::Fault;
use kctl_protocol::format::Format;

use super::model::ClusterState;
use crate::record;
use crate::state::format_migration::FormerFormat;

impl ClusterState {
    /// Encodes the state for a snapshot or a backup. The first byte is its format, so an
    /// older build rejects it instead of dropping the fields that it does not know.
    ///
    /// # Errors
    /// As [`record::encode`].
    pub fn encoded(&self) -> std::io::Result<Vec<u8>> {
        let mut bytes = record::encode(self)?;
        // The format replaces the version byte of an ordinary record.
        bytes[0] = u8::try_from(self.format().0).map_err(std::io::Error::other)?;
        Ok(bytes)
    }

    /// The format of an encoded state, without decoding it.
    ///
    /// # Errors
    /// `FORMAT_MISMATCH` if a later build wrote it.
    pub fn check_format(bytes: &[u8]) -> Result<Format, Fault> {
        let format = Format(bytes.first().copied().unwrap_or_default().into());
        format.check_supported("the cluster's state")?;
        Ok(format)
    }

    /// Decodes a state that [`encoded`](Self::encoded) wrote.
    ///
    /// # Errors
    /// When it is damaged. For a later format, the error's source is that of
    /// [`Self::check_format`].
    pub fn decoded(bytes: &[u8]) -> std::io::Result<Self> {
        let format = Self::check_format(bytes).map_err(std::io::Error::other)?;
        let body = bytes.get(1..).unwrap_or_default();
        let mut state: Self = rmp_serde::from_slice(body).map_err(std::io::Error::other)?;
        state.former_format = FormerFormat::of(format);
        // Save memory: share equal names, and drop the details of operations that ended long ago.
        state.compact();
        Ok(state)
    }
}
