//! The gRPC service for groups and their settings. This file also has helpers for the services that
//! change nodes and admit agents.
//!
//! A *hold* keeps a node or a group from changing. A *window* is a time in which changes are
//! allowed.

use kctl_admission::max_watch;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::NodeId;
use kctl_protocol::node_state::HoldChange;
use kctl_protocol::proto::v1::group_service_server::GroupService;
use kctl_protocol::proto::{agent as pb, v1};
use kctl_protocol::signature;
use kctl_rollout::fleet::{RejectReason, find_reject_reason};
use kctl_state::state::Command;
use kctl_state::state::access::Role;
use kctl_state::state::maintenance::{GroupChange, NodeChange, unknown_node};
use kctl_state::state::rejections::unknown_group;
use kctl_state::state::window::Window;
use kctl_views::ViewSources;
use tonic::{Request, Response, Status};

use super::{Api, request};
use crate::access::ensure_role;

/// The answer to an agent that needs a person's approval.
pub(super) fn approval_required(node: &NodeId, reason: RejectReason) -> Fault {
    let message = match reason {
        RejectReason::Decommissioned => format!("node {node} was decommissioned"),
        RejectReason::RolledBack => format!(
            "the agent of node {node} has an older state than the control plane has seen: its \
             disk was rolled back"
        ),
        RejectReason::Installation | RejectReason::Epoch => {
            format!("node {node} is registered with another installation of its agent")
        }
    };
    let hint = format!("to accept this agent: kctl node approve {node}");
    Fault::new(reason.code(), format!("{message}; {hint}")).hint(hint)
}

impl Api {
    /// Returns why a connecting agent needs a user's approval; `None` if it may speak for the node.
    pub(super) fn reject_reason(&self, node: &NodeId, hello: &pb::Hello) -> Option<RejectReason> {
        let connected = self.inventory.is_connected(node);
        let last_reported_generation = self.inventory.observed_generation(node);
        let nonce = &hello.install_nonce;
        let boot = hello.boot_counter;
        self.consensus.with_state(|state| {
            find_reject_reason(
                state,
                node,
                nonce,
                boot,
                hello.generation,
                last_reported_generation,
                connected,
            )
        })
    }

    /// The named nodes; an unknown name is an error.
    pub(super) fn parse_registered_nodes(&self, names: &[String]) -> Result<Vec<NodeId>, Fault> {
        if names.is_empty() {
            return Err(
                Fault::new(Code::TARGET_REQUIRED, "name at least one node").hint("kctl node list")
            );
        }
        let nodes: Vec<NodeId> = names
            .iter()
            .map(|name| request::parse_node(name))
            .collect::<Result<_, _>>()?;
        self.consensus.with_state(|state| {
            match nodes.iter().find(|name| !state.nodes.contains_key(*name)) {
                Some(node) => Err(unknown_node(node)),
                None => Ok(nodes.clone()),
            }
        })
    }

    pub(super) async fn change_nodes(
        &self,
        nodes: Vec<NodeId>,
        change: NodeChange,
        reason: &str,
        dry_run: bool,
    ) -> Result<v1::NodesResponse, Fault> {
        let reason = request::parse_reason(reason)?;
        let names = nodes.iter().map(ToString::to_string).collect();
        let commands = nodes
            .into_iter()
            .map(|node| Command::ChangeNode {
                node,
                change: change.clone(),
                reason: reason.clone(),
            })
            .collect();
        self.propose_or_dry_run(commands, dry_run, |_| ()).await?;
        Ok(v1::NodesResponse { nodes: names })
    }
}

/// Parses a request into one change for each setting that it names.
fn parse_group_changes(request: &v1::SetGroupRequest) -> Result<Vec<GroupChange>, Fault> {
    let mut changes = match HoldChange::parse(&request.hold) {
        None if request.hold.is_empty() => Vec::new(),
        Some(HoldChange::Hold) => vec![GroupChange::Hold],
        Some(HoldChange::Unhold) => vec![GroupChange::Unhold],
        _ => {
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
    changes.extend(parse_config_drift(&request.config_drift)?);
    changes.extend(parse_config_denials(&request.config_denials)?);
    changes.extend(max_watch::parse_setting(request)?);
    for fields in &request.secret_fields {
        changes.push(parse_secret_fields(fields)?);
    }
    changes.extend(parse_signers(request)?);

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

fn parse_config_drift(mode: &str) -> Result<Option<GroupChange>, Fault> {
    match mode {
        "" => Ok(None),
        "report" => Ok(Some(GroupChange::HealConfigs(false))),
        "heal" => Ok(Some(GroupChange::HealConfigs(true))),
        other => Err(invalid_setting(format!(
            "{other:?} is not one of report and heal"
        ))),
    }
}

fn parse_config_denials(mode: &str) -> Result<Option<GroupChange>, Fault> {
    match mode {
        "" => Ok(None),
        "report" => Ok(Some(GroupChange::UndoDenials(false))),
        "undo" => Ok(Some(GroupChange::UndoDenials(true))),
        other => Err(invalid_setting(format!(
            "{other:?} is not one of report and undo"
        ))),
    }
}

fn parse_secret_fields(fields: &v1::SecretFields) -> Result<GroupChange, Fault> {
    if let Some(path) = fields.paths.iter().find(|path| !is_field_path(path)) {
        let message = format!("{path:?} is not the path of a field, such as config.redis.password");
        return Err(invalid_setting(message));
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

fn parse_signers(request: &v1::SetGroupRequest) -> Result<Option<GroupChange>, Fault> {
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
    ensure_role(Role::Admin, "changing who may sign plugins")?;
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

pub(super) fn unknown_hold(what: &str) -> Fault {
    Fault::new(
        Code::INVALID_REQUEST,
        format!("{what:?} is not one of hold, drain and unhold"),
    )
    .hint("kctl node --help")
}

impl GroupService for Api {
    async fn list(
        &self,
        _: Request<v1::ListGroupsRequest>,
    ) -> Result<Response<v1::ListGroupsResponse>, Status> {
        self.confirm_leadership().await?;
        Ok(Response::new(v1::ListGroupsResponse {
            groups: self.publisher.view(|sources| sources.groups()),
        }))
    }

    async fn set(
        &self,
        request: Request<v1::SetGroupRequest>,
    ) -> Result<Response<v1::GroupView>, Status> {
        let request = self.accept_as_leader(request).await?;
        let group = request::parse_group(&request.group)?;
        let reason = request::parse_reason(&request.reason)?;
        let changes = parse_group_changes(&request)?;

        let find_group = |sources: ViewSources<'_>| sources.group(&group);
        // Fail on an unknown group before asking its agents.
        if self.publisher.view(find_group).is_none() {
            return Err(unknown_group(&group).into());
        }
        self.check_secret_fields(&group, &request.secret_fields)
            .await?;
        // `own_config` lets kctl edit the nodes' declarative files. A Kong that gets its
        // configuration through `POST /config` has no such file.
        if request.own_config == Some(true) {
            self.publisher.view(|sources| {
                kctl_admission::configs::ensure_not_data_planes(sources, &group)?;
                kctl_admission::configs::ensure_not_posted(sources, &group)
            })?;
        }

        let commands = changes
            .into_iter()
            .map(|change| Command::ChangeGroup {
                group: group.clone(),
                change,
                reason: reason.clone(),
            })
            .collect();
        let view_after_change = self
            .propose_or_dry_run(commands, request.dry_run, find_group)
            .await?
            .ok_or_else(|| unknown_group(&group))?;
        Ok(Response::new(view_after_change))
    }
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
        let fault = parse_group_changes(&request).unwrap_err();
        assert!(fault.message.ends_with("is not one of hold and unhold"));
    }
}
