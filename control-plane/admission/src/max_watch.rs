//! Validates `--max-watch`, as an option and as a group's setting. It limits how long a change
//! waits for enough requests to judge it.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1;
use kctl_protocol::traffic::LONGEST_WATCH_MS;
use kctl_state::state::maintenance::GroupChange;

/// Returns a valid limit unchanged.
pub fn validate(max_watch_ms: Option<u64>) -> Result<Option<u64>, Fault> {
    if max_watch_ms.is_some_and(|ms| ms > LONGEST_WATCH_MS) {
        return Err(
            Fault::new(Code::INVALID_ROLLOUT, "--max-watch is at most 10m")
                .hint("to watch a release for longer, use --bake"),
        );
    }
    Ok(max_watch_ms)
}

/// Returns `None` if the request leaves the setting unchanged.
pub fn parse_setting(request: &v1::SetGroupRequest) -> Result<Option<GroupChange>, Fault> {
    match (validate(request.max_watch_ms)?, request.default_max_watch) {
        (None, false) => Ok(None),
        (Some(_), true) => {
            let message = "--max-watch and --default-max-watch exclude each other";
            Err(Fault::new(Code::INVALID_REQUEST, message).hint("kctl group set --help"))
        }
        // `--default-max-watch` sets the limit to `None`.
        (limit, _) => Ok(Some(GroupChange::MaxWatch(limit))),
    }
}
