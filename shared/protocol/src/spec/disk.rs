//! The free space of a file system, and the limits below which it counts as low or full.

use serde::{Deserialize, Serialize};

use super::Failure;
use crate::codes::Code;
use crate::proto::v1::DiskView;
use crate::size::format_size;

/// With less room than this, an agent begins no change.
pub const MIN_FREE_BYTES: u64 = 4 << 20;
/// A disk is low below both of these. A share alone would warn of 100 free GiB, and a size alone
/// of every small volume.
const LOW_PERCENT: u64 = 15;
const LOW_BYTES: u64 = 2 << 30;
/// Free space is rounded to this many bits, because every change of it causes a new report.
const SIGNIFICANT_BITS: u32 = 7;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskSpace {
    pub directory: String,
    pub free_bytes: u64,
    pub total_bytes: u64,
}

/// Keeps the leading [`SIGNIFICANT_BITS`], and clears the others.
fn round_down(bytes: u64) -> u64 {
    let used_bits = u64::BITS - bytes.leading_zeros();
    let dropped_bits = used_bits.saturating_sub(SIGNIFICANT_BITS);
    bytes >> dropped_bits << dropped_bits
}

impl DiskSpace {
    /// Returns `None` for a file system that reports no size.
    pub fn new(directory: String, free_bytes: u64, total_bytes: u64) -> Option<Self> {
        (total_bytes > 0).then_some(Self {
            directory,
            free_bytes: round_down(free_bytes),
            total_bytes,
        })
    }

    /// `DISK_LOW` or `DISK_FULL`, if one applies.
    pub fn find_shortage(&self) -> Option<Failure> {
        let code = if self.free_bytes < MIN_FREE_BYTES {
            Code::DISK_FULL
        } else if self.free_bytes < LOW_BYTES.min(self.total_bytes / 100 * LOW_PERCENT) {
            Code::DISK_LOW
        } else {
            return None;
        };
        let message = format!(
            "{} has {} of {} free",
            self.directory,
            format_size(self.free_bytes),
            format_size(self.total_bytes)
        );
        Some(Failure::new(code, message))
    }

    pub fn to_view(&self) -> DiskView {
        DiskView {
            directory: self.directory.clone(),
            free_bytes: self.free_bytes,
            total_bytes: self.total_bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judge(free_mib: u64, total_mib: u64) -> Option<Code> {
        let disk = DiskSpace::new("/data".into(), free_mib << 20, total_mib << 20)?;
        Some(disk.find_shortage()?.code)
    }

    #[test]
    fn a_disk_is_low_only_by_share_and_size_together() {
        assert_eq!(judge(250, 2048), Some(Code::DISK_LOW));
        assert_eq!(judge(3, 2048), Some(Code::DISK_FULL));
        assert_eq!(judge(50, 64), None);
        assert_eq!(judge(50_000, 1_000_000), None);
        assert_eq!(judge(0, 0), None);
    }
}
