//! Parses a request to change a group's settings.

use kctl_kong_config::depth::check_depth;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::node_state::HoldChange;
use kctl_protocol::proto::v1;
use kctl_protocol::signature;
use kctl_state::state::maintenance::GroupChange;
use kctl_state::state::window::Window;
use prost::Message as _;

use crate::max_watch;

/// Secret fields go into the log, with one entry for each plugin, and into every spec.
const MAX_REQUEST_BYTES: usize = 16 << 10;

/// Parses a request into one change for each setting that it names.
/// `ensure_admin` is called if the request changes who may sign plugins.
pub fn parse_changes(
    request: &v1::SetGroupRequest,
    ensure_admin: impl FnOnce() -> Result<(), Fault>,
) -> Result<Vec<GroupChange>, Fault> {
    if request.encoded_len() > MAX_REQUEST_BYTES {
        let message = format!("the settings in one request may have {MAX_REQUEST_BYTES} bytes");
        return Err(invalid_setting(message));
    }
    let mut changes = match HoldChange::parse(&request.hold) {
        None if request.hold.is_empty() => Vec::new(),
        Some(HoldChange::Hold) => vec![GroupChange::Hold],
        Some(HoldChange::Unhold) => vec![GroupChange::Unhold],
        // Only a single node can be drained.
        Some(HoldChange::Drain) | None => {
            let message = format!("{:?} is not one of hold and unhold", request.hold);
            return Err(invalid_setting(message));
        }
    };
    changes.extend(parse_windows(request)?);
    if let Some(count) = request.expected_nodes {
        // Zero removes the expectation.
        changes.push(GroupChange::Expect((count > 0).then_some(count)));
    }
    changes.extend(request.shares_database.map(GroupChange::SharesDatabase));
    changes.extend(request.own_config.map(GroupChange::ConfigsInFiles));
    // Drift is what other tools change in kctl's configurations.
    changes.extend(parse_drift(&request.config_drift)?.map(GroupChange::HealConfigs));
    changes.extend(max_watch::parse_setting(request)?);
    for fields in &request.secret_fields {
        changes.push(parse_secret_fields(fields)?);
    }
    changes.extend(parse_signers(request, ensure_admin)?);

    if changes.is_empty() {
        return Err(
            Fault::new(Code::NOTHING_TO_CHANGE, "the request contains no change")
                .hint("kctl group set GROUP --window \"Mon-Fri 22:00-04:00\""),
        );
    }
    Ok(changes)
}

fn parse_windows(request: &v1::SetGroupRequest) -> Result<Option<GroupChange>, Fault> {
    if request.no_windows && !request.windows.is_empty() {
        return Err(Fault::new(
            Code::WINDOW_INVALID,
            "--window and --no-windows exclude each other",
        )
        .hint("kctl group set --help"));
    }
    // `no_windows` sets the empty list. Without that flag, an empty list means "unchanged".
    let sets_windows = request.no_windows || !request.windows.is_empty();
    if !sets_windows {
        return Ok(None);
    }
    let windows = request
        .windows
        .iter()
        .map(|window| window.parse())
        .collect::<Result<Vec<Window>, _>>()?;
    Ok(Some(GroupChange::Windows(windows)))
}

/// Whether kctl is to heal drift; `None` if the setting stays.
fn parse_drift(mode: &str) -> Result<Option<bool>, Fault> {
    match mode {
        "" => Ok(None),
        "report" => Ok(Some(false)),
        "heal" => Ok(Some(true)),
        _ => Err(invalid_setting(format!(
            "{mode:?} is not one of report and heal"
        ))),
    }
}

fn parse_secret_fields(fields: &v1::SecretFields) -> Result<GroupChange, Fault> {
    if let Some(path) = fields.paths.iter().find(|path| !is_field_path(path)) {
        let message = format!("{path:?} is not the path of a field, such as config.redis.password");
        return Err(invalid_setting(message));
    }
    for path in &fields.paths {
        check_depth(path, "")?;
    }
    Ok(GroupChange::SecretFields {
        plugin: fields.plugin.clone(),
        paths: fields.paths.iter().cloned().collect(),
    })
}

fn is_field_path(path: &str) -> bool {
    path.strip_prefix("config.")
        .is_some_and(|rest| rest.split('.').all(|part| !part.is_empty()))
}

fn parse_signers(
    request: &v1::SetGroupRequest,
    ensure_admin: impl FnOnce() -> Result<(), Fault>,
) -> Result<Option<GroupChange>, Fault> {
    if request.signers.len() > signature::MAX_KEYS_OR_SIGNATURES {
        let message = format!(
            "a group has at most {} keys",
            signature::MAX_KEYS_OR_SIGNATURES
        );
        return Err(invalid_setting(message));
    }
    let sets_signers = request.no_signers || !request.signers.is_empty();
    if !sets_signers {
        return Ok(None);
    }
    ensure_admin()?;
    let keys = request
        .signers
        .iter()
        .map(|key| signature::parse_public_key(key))
        .collect::<Result<_, _>>()?;
    Ok(Some(GroupChange::Signers(keys)))
}

fn invalid_setting(message: String) -> Fault {
    Fault::new(Code::INVALID_REQUEST, message).hint("kctl group set --help")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_cannot_be_drained() {
        let request = v1::SetGroupRequest {
            hold: "drain".into(),
            ..Default::default()
        };
        let fault = parse_changes(&request, || Ok(())).unwrap_err();
        assert!(fault.message.ends_with("is not one of hold and unhold"));
    }
}
