//! Maintenance of nodes and groups: holds, drains, decommissions, approvals and maintenance windows.

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::NodeId;
use kctl_shared::node_state::HoldChange;
use kctl_shared::proto::agent as pb;
use kctl_shared::proto::v1::{self, group_service_server::GroupService};
use kctl_shared::signature;
use tonic::{Request, Response, Status};

use super::{Api, request};
use crate::access::require;
use crate::rollout::fleet::{RejectReason, stranger};
use crate::state::Command;
use crate::state::access::Role;
use crate::state::maintenance::{GroupChange, NodeChange, unknown};
use crate::state::rejections::unknown_group;
use crate::state::window::Window;
use crate::views::ViewSources;

/// The answer to an agent that needs a person's approval.
pub(super) fn rejection(node: &NodeId, why: RejectReason) -> Fault {
    let message = match why {
        RejectReason::Decommissioned => format!("node {node} was decommissioned"),
        RejectReason::RolledBack => format!(
            "the agent of node {node} has an older state than the control plane has seen: its disk was rolled back"
        ),
        RejectReason::Installation | RejectReason::Epoch => {
            format!("node {node} is registered with another installation of its agent")
        }
    };
    let hint = format!("to accept this agent: kctl node approve {node}");
    Fault::new(why.code(), format!("{message}; {hint}")).hint(hint)
}

impl Api {
    /// Why an agent is not accepted as the registered agent of its node, if so.
    pub(super) fn stranger(&self, node: &NodeId, hello: &pb::Hello) -> Option<RejectReason> {
        let connected = self.inventory.is_connected(node);
        let heard = self.inventory.followed(node);
        let nonce = &hello.install_nonce;
        let boot = hello.boot_counter;
        self.consensus
            .with_state(|s| stranger(s, node, nonce, boot, hello.generation, heard, connected))
    }

    /// The named nodes; an unknown name is an error.
    pub(super) fn known(&self, names: &[String]) -> Result<Vec<NodeId>, Fault> {
        if names.is_empty() {
            return Err(
                Fault::new(Code::TARGET_REQUIRED, "name at least one node").hint("kctl node list")
            );
        }
        let nodes: Vec<NodeId> = names
            .iter()
            .map(|n| request::node(n))
            .collect::<Result<_, _>>()?;
        self.consensus
            .with_state(|s| match nodes.iter().find(|n| !s.nodes.contains_key(*n)) {
                Some(stranger) => Err(unknown(stranger)),
                None => Ok(nodes.clone()),
            })
    }

    pub(super) async fn change_nodes(
        &self,
        nodes: Vec<NodeId>,
        change: NodeChange,
        reason: &str,
        dry_run: bool,
    ) -> Result<v1::NodesResponse, Fault> {
        let reason = request::reason(reason)?;
        let names = nodes.iter().map(ToString::to_string).collect();
        let command = |node| Command::ChangeNode {
            node,
            change: change.clone(),
            reason: reason.clone(),
        };
        self.propose_or_try(nodes.into_iter().map(command).collect(), dry_run, |_| ())
            .await?;
        Ok(v1::NodesResponse { nodes: names })
    }

    /// The changes that a request contains.
    fn group_changes(r: &v1::SetGroupRequest) -> Result<Vec<GroupChange>, Fault> {
        let mut changes = match HoldChange::parse(&r.hold) {
            None if r.hold.is_empty() => Vec::new(),
            Some(HoldChange::Hold) => vec![GroupChange::Hold],
            Some(HoldChange::Unhold) => vec![GroupChange::Unhold],
            _ => return Err(unknown_hold(&r.hold)),
        };

        if r.no_windows && !r.windows.is_empty() {
            return Err(Fault::new(
                Code::WINDOW_INVALID,
                "--window and --no-windows exclude each other",
            )
            .hint("kctl group set --help"));
        }
        if r.no_windows || !r.windows.is_empty() {
            let windows = r
                .windows
                .iter()
                .map(|w| w.parse())
                .collect::<Result<Vec<Window>, _>>()?;
            changes.push(GroupChange::Windows(windows));
        }

        changes.extend(
            r.expected_nodes
                .map(|n| GroupChange::Expect((n > 0).then_some(n))),
        );
        changes.extend(r.shares_database.map(GroupChange::SharesDatabase));
        changes.extend(r.own_config.map(GroupChange::ConfigsInFiles));
        match r.config_drift.as_str() {
            "" => {}
            "report" => changes.push(GroupChange::HealConfigs(false)),
            "heal" => changes.push(GroupChange::HealConfigs(true)),
            other => {
                let message = format!("{other:?} is not one of report and heal");
                return Err(
                    Fault::new(Code::INVALID_REQUEST, message).hint("kctl group set --help")
                );
            }
        }

        for fields in &r.secret_fields {
            let is_path = |path: &&String| {
                path.strip_prefix("config.")
                    .is_some_and(|rest| rest.split('.').all(|part| !part.is_empty()))
            };
            if let Some(path) = fields.paths.iter().find(|path| !is_path(path)) {
                let message =
                    format!("{path:?} is not the path of a field, such as config.redis.password");
                return Err(
                    Fault::new(Code::INVALID_REQUEST, message).hint("kctl group set --help")
                );
            }
            let paths = fields.paths.iter().cloned().collect();
            changes.push(GroupChange::SecretFields {
                plugin: fields.plugin.clone(),
                paths,
            });
        }

        if r.signers.len() > signature::MOST {
            let message = format!("a group has at most {} keys", signature::MOST);
            return Err(Fault::new(Code::INVALID_REQUEST, message).hint("kctl group set --help"));
        }
        if r.no_signers || !r.signers.is_empty() {
            require(Role::Admin, "changing who may sign plugins")?;
            let keys = r
                .signers
                .iter()
                .map(|key| signature::public_key(key))
                .collect::<Result<_, _>>()?;
            changes.push(GroupChange::Signers(keys));
        }

        if changes.is_empty() {
            return Err(
                Fault::new(Code::NOTHING_TO_CHANGE, "the request contains no change")
                    .hint("kctl group set GROUP --window \"Mon-Fri 22:00-04:00\""),
            );
        }
        Ok(changes)
    }
}

pub(super) fn unknown_hold(what: &str) -> Fault {
    Fault::new(
        Code::INVALID_REQUEST,
        format!("{what:?} is not one of hold, drain and unhold"),
    )
    .hint("kctl node --help")
}

#[tonic::async_trait]
impl GroupService for Api {
    async fn list(
        &self,
        _r: Request<v1::ListGroupsRequest>,
    ) -> Result<Response<v1::ListGroupsResponse>, Status> {
        self.as_leader().await?;
        Ok(Response::new(v1::ListGroupsResponse {
            groups: self.publisher.view(|s| s.groups()),
        }))
    }

    async fn set(
        &self,
        r: Request<v1::SetGroupRequest>,
    ) -> Result<Response<v1::GroupView>, Status> {
        let r = self.on_leader(r).await?;
        let group = request::group(&r.group)?;
        let reason = request::reason(&r.reason)?;
        let changes = Self::group_changes(&r)?;
        let view = |s: ViewSources<'_>| s.group(&group).ok_or_else(|| unknown_group(&group));
        self.publisher.view(view)?;
        self.check_secret_fields(&group, &r.secret_fields).await?;
        if r.own_config == Some(true) {
            self.publisher
                .view(|s| crate::admission::configs::not_posted(s, &group))?;
        }
        let command = |change| Command::ChangeGroup {
            group: group.clone(),
            change,
            reason: reason.clone(),
        };
        let commands = changes.into_iter().map(command).collect();
        Ok(Response::new(
            self.propose_or_try(commands, r.dry_run, view).await??,
        ))
    }
}
