//! Creates a member's data directory, and records the cluster's feature level in a file there.
//!
//! Opening a store changes its files. An older build reads the level first, and so can refuse to
//! start without touching a store that it does not understand.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use kctl_net::tls::write_private;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::level::FeatureLevel;
use kctl_raft::Consensus;

const LEVEL_FILE: &str = "feature-level";

fn io_fault(path: &Path, error: &std::io::Error) -> Fault {
    Fault::at_path(Code::STORE_UNREADABLE, path, error).hint("check the data directory")
}

/// An unreadable file is not an error, because the snapshot and the log also carry their level.
fn read_level(dir: &Path) -> FeatureLevel {
    let text = fs::read_to_string(dir.join(LEVEL_FILE)).unwrap_or_default();
    text.trim().parse().map(FeatureLevel).unwrap_or_default()
}

/// Creates the directory, and closes it to other users: it holds the key that opens all secrets.
///
/// # Errors
/// `FEATURE_LEVEL` if a later build used it, `STORE_UNREADABLE`.
pub fn prepare(dir: &Path) -> Result<(), Fault> {
    read_level(dir).check_supported(format_args!("the store in {}", dir.display()))?;
    fs::create_dir_all(dir).map_err(|error| io_fault(dir, &error))?;

    // The root of a mounted volume may belong to another user, and a member that ran there must
    // still start.
    if let Err(error) = fs::set_permissions(dir, fs::Permissions::from_mode(0o700)) {
        tracing::warn!(
            dir = %dir.display(),
            %error,
            "cannot close data_dir to other users; make this user its owner"
        );
    }
    Ok(())
}

/// Rewrites the file whenever the cluster reaches a higher level. Returns only with an error.
///
/// # Errors
/// `STORE_UNREADABLE`.
pub(crate) async fn record_feature_levels(dir: &Path, consensus: &Consensus) -> Result<(), Fault> {
    let mut applied = consensus.watch_applied();
    let cluster_level = || consensus.with_state(|state| state.feature_level);
    let mut recorded_level = read_level(dir);
    while applied
        .wait_for(|_| cluster_level() > recorded_level)
        .await
        .is_ok()
    {
        recorded_level = cluster_level();
        write_private(
            &dir.join(LEVEL_FILE),
            format!("{recorded_level}\n").as_bytes(),
        )
        .map_err(|error| io_fault(dir, &error))?;
    }
    // Raft has shut down. A task that returned would stop the member.
    std::future::pending().await
}
