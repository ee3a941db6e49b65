//! Pins: the one version that a plugin may have.

use kctl_package::{MAX_VERSION, is_version};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1;

use super::request;
use crate::state::{ClusterState, Command};

pub(crate) fn pin(state: &ClusterState, r: &v1::PinRequest) -> Result<Command, Fault> {
    let plugin = request::plugin(&r.name)?;
    let group = request::group(&r.group)?;
    let installed = || {
        let release = state.plugin(&group, &plugin).and_then(|p| p.release);
        release
            .and_then(|d| state.releases.get(&d))
            .map(|release| release.version.clone())
    };
    let version = match (r.unpin, r.version.as_str()) {
        (true, _) => None,
        (false, "") => Some(installed().unwrap_or_default()),
        (false, version) if is_version(version) => Some(version.to_owned()),
        (false, version) => {
            return Err(Fault::new(
                Code::VERSION_INVALID,
                format!("{version:?} is not a version"),
            )
            .hint(format!(
                "use 1 to {MAX_VERSION} letters, digits, `.`, `_`, `+` or `-`"
            )));
        }
    };
    Ok(Command::Pin {
        group,
        plugin,
        version,
    })
}
