//! Creates a member's data directory, and records the format of its store in a file there.
//!
//! Opening a store changes its files. An older build reads the format first, and so can refuse to
//! start without touching a store that it does not understand.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use kctl_net::tls::write_private;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::format::Format;
use kctl_raft::Consensus;
use kctl_state::state::ClusterState;
use kctl_state::state::format_migration::replay::FORMAT_FILE;

fn io_fault(path: &Path, error: &std::io::Error) -> Fault {
    Fault::at_path(Code::STORE_UNREADABLE, path, error).hint("check the data directory")
}

/// An unreadable file is not an error, because the snapshot and the log also carry their format.
fn read_format(dir: &Path) -> Option<Format> {
    let text = fs::read_to_string(dir.join(FORMAT_FILE)).ok()?;
    text.trim().parse().ok().map(Format)
}

/// Creates the directory, and closes it to other users: it holds the key that opens all secrets.
///
/// # Errors
/// `FORMAT_MISMATCH` if a later build used it, `STORE_UNREADABLE`.
pub fn prepare(dir: &Path) -> Result<(), Fault> {
    if let Some(format) = read_format(dir) {
        format.check_supported(format_args!("the store in {}", dir.display()))?;
    }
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

/// Writes the file once the state has this build's format. Until then, the earlier release may
/// open the store again. Returns only with an error.
///
/// # Errors
/// `STORE_UNREADABLE`.
pub(crate) async fn record_format(dir: &Path, consensus: &Consensus) -> Result<(), Fault> {
    consensus.wait_until(ClusterState::has_current_data).await;
    if read_format(dir) != Some(Format::CURRENT)
        && consensus.with_state(ClusterState::has_current_data)
    {
        let text = format!("{}\n", Format::CURRENT);
        write_private(&dir.join(FORMAT_FILE), text.as_bytes())
            .map_err(|error| io_fault(dir, &error))?;
    }
    // A task that returned would stop the member.
    std::future::pending().await
}
