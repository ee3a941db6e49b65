//! A member's data directory: private, and marked with the cluster's feature level.
//!
//! Opening a store changes its files. The mark lets an older build leave them alone.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use kctl_net::tls::write_private;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::level::Level;

use crate::raft::Consensus;

const MARK: &str = "feature-level";

fn failed(path: &Path, error: &std::io::Error) -> Fault {
    Fault::new(
        Code::STORE_UNREADABLE,
        format!("{}: {error}", path.display()),
    )
    .hint("check the data directory")
}

/// Without a readable mark, snapshot and log still tell their level.
fn marked(dir: &Path) -> Level {
    let text = fs::read_to_string(dir.join(MARK)).unwrap_or_default();
    text.trim().parse().map(Level).unwrap_or_default()
}

/// Creates the directory, and closes it to other users: it holds the key that opens all secrets.
///
/// # Errors
/// `FEATURE_LEVEL` if a later build used it, `STORE_UNREADABLE`.
pub fn prepare(dir: &Path) -> Result<(), Fault> {
    marked(dir).check_supported(format_args!("the store in {}", dir.display()))?;
    fs::create_dir_all(dir).map_err(|error| failed(dir, &error))?;

    // The root of a mounted volume may belong to another user, and a member that ran there must still start.
    if let Err(error) = fs::set_permissions(dir, fs::Permissions::from_mode(0o700)) {
        tracing::warn!(dir = %dir.display(), %error, "cannot close data_dir to other users; make this user its owner");
    }
    Ok(())
}

/// Marks the directory with each level that the cluster reaches.
///
/// # Errors
/// `STORE_UNREADABLE`.
pub async fn keep_marked(dir: &Path, consensus: &Consensus) -> Result<(), Fault> {
    let mut applied = consensus.watch_applied();
    let level = || consensus.with_state(|s| s.feature_level);
    let mut mark = marked(dir);
    while applied.wait_for(|_| level() > mark).await.is_ok() {
        mark = level();
        write_private(&dir.join(MARK), format!("{mark}\n").as_bytes())
            .map_err(|error| failed(dir, &error))?;
    }
    std::future::pending().await
}
