//! The dashboard's buttons `hold` and `unhold`, at `/nodes/{id}/{verb}` and
//! `/groups/{name}/{verb}`. While a node or group is on hold, kctl begins no change on it.

use kctl_protocol::fault::Fault;
use kctl_protocol::node_state::HoldChange;
use kctl_protocol::proto::v1::{HoldNodesRequest, SetGroupRequest};

use super::{Action, Mode, Preview, no_such_verb};
use crate::http::page::request::into_message;
use crate::http::page::{PageRequest, link};

#[derive(Debug)]
pub(in crate::http::page) struct HoldAction {
    change: HoldChange,
    targets_group: bool,
}

impl HoldAction {
    /// Makes the gRPC call. Returns the address of the page that shows the hold.
    async fn send(
        &self,
        request: &PageRequest,
        reason: String,
        mode: Mode,
    ) -> Result<String, Fault> {
        let dry_run = mode == Mode::DryRun;
        let name = request.name.clone();
        let change = self.change.into();
        if self.targets_group {
            let message = SetGroupRequest {
                group: name,
                hold: change,
                reason,
                dry_run,
                ..SetGroupRequest::default()
            };
            into_message(request.group_client().set(message).await)?;
            return Ok("/groups".into());
        }

        let message = HoldNodesRequest {
            nodes: vec![name],
            what: change,
            reason,
            dry_run,
        };
        into_message(request.node_client().hold(message).await)?;
        Ok(link::node(&request.name))
    }
}

impl Action for HoldAction {
    fn from_request(request: &PageRequest) -> Result<Self, Fault> {
        // The dashboard has no button to drain a node.
        let change = HoldChange::parse(&request.verb).filter(|change| *change != HoldChange::Drain);
        let targets_group = request.uri.path().starts_with("/groups/");
        Ok(Self {
            change: change.ok_or_else(|| no_such_verb(request))?,
            targets_group,
        })
    }

    async fn preview(&self, request: &PageRequest) -> Result<Preview, Fault> {
        let no_reason = String::new();
        let back = self.send(request, no_reason, Mode::DryRun).await?;
        let noun = if self.targets_group { "group" } else { "node" };
        let verb = self.change;
        let name = &request.name;
        let text = if self.change == HoldChange::Unhold {
            format!(
                "kctl may change {noun} {name} again. Operations that wait for it continue at once."
            )
        } else {
            format!(
                "kctl begins no change on {noun} {name} until you unhold it. Kong keeps serving \
                 requests."
            )
        };
        let command = format!("kctl {noun} {verb} {name}");
        Ok(Preview {
            title: format!("{verb} {noun} {name}"),
            text,
            command,
            back,
            ..Preview::default()
        })
    }

    async fn perform(&self, request: &PageRequest, reason: String) -> Result<String, Fault> {
        self.send(request, reason, Mode::Commit).await
    }
}
