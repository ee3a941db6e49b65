//! The intent of a command: a hash of the state that it wants.
//!
//! The leader stores the hash with the change that the command starts. The hash ignores the
//! cluster's present state, so a repeated command gets the same one, and finds that running change.

use std::collections::BTreeMap;

use kctl_client::CommandContext;
use kctl_client::client::ChangeApi;
use kctl_client::request::group_name;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{ChangeView, ConfigsRequest, InstallRequest, ListChangesRequest};
use serde_json::{Value, json};

/// `digests` has the wanted release of every listed plugin.
pub(super) fn hash_apply(
    configs: &ConfigsRequest,
    digests: &BTreeMap<String, String>,
    prunes_plugins: bool,
) -> String {
    hash(
        configs,
        json!({"digests": digests, "prune": prunes_plugins}),
    )
}

pub(super) fn hash_install(configs: &ConfigsRequest, installs: &[InstallRequest]) -> String {
    let releases = installs.iter().map(|install| {
        json!([
            install.digest,
            install.method,
            install.place,
            install.set_nginx
        ])
    });
    hash(configs, releases.collect())
}

fn hash(configs: &ConfigsRequest, plugins: Value) -> String {
    let configs = ConfigsRequest {
        group: group_name(&configs.group).to_owned(),
        ..configs.clone()
    };
    Digest::of(json!([configs, plugins]).to_string().as_bytes()).hex()
}

pub(super) async fn find_running(
    ctx: &CommandContext,
    group: &str,
    intent: &str,
) -> Result<Option<ChangeView>, Fault> {
    let request = ListChangesRequest {
        group: group.to_owned(),
        intent: intent.to_owned(),
        ..ListChangesRequest::default()
    };
    match ctx.client.unary(ChangeApi::list, request).await {
        Ok(mut response) => Ok(response.changes.pop()),
        // The request that starts the change will fail for the same reason, with a better message.
        Err(fault) if matches!(fault.code, Code::ROLE_TOO_LOW | Code::GROUP_NOT_FOUND) => Ok(None),
        Err(fault) => Err(fault),
    }
}
