//! `/nodes/{id}/{verb}` and `/groups/{name}/{verb}`: the same as `kctl node` and `kctl group` with `hold` and `unhold`.

use kctl_shared::fault::Fault;
use kctl_shared::node_state::HoldChange;
use kctl_shared::proto::v1::{HoldNodesRequest, SetGroupRequest};

use super::{Action, Preview, no_such_verb};
use crate::http::page::visit::answer;
use crate::http::page::{Visit, link};

#[derive(Debug)]
pub(in crate::http::page) struct HoldAction {
    change: HoldChange,
    is_of_group: bool,
}

impl HoldAction {
    /// Returns the address of the page that shows the hold.
    async fn send(&self, visit: &Visit, reason: String, dry_run: bool) -> Result<String, Fault> {
        let name = visit.name.clone();
        let change = self.change.into();
        if self.is_of_group {
            let asked = SetGroupRequest {
                group: name,
                hold: change,
                reason,
                dry_run,
                ..SetGroupRequest::default()
            };
            return answer(visit.groups().set(asked).await).map(|_| "/groups".into());
        }
        let asked = HoldNodesRequest {
            nodes: vec![name],
            what: change,
            reason,
            dry_run,
        };
        answer(visit.nodes().hold(asked).await).map(|_| link::node(&visit.name))
    }
}

impl Action for HoldAction {
    fn of(visit: &Visit) -> Result<Self, Fault> {
        let change = HoldChange::parse(&visit.verb).filter(|change| *change != HoldChange::Drain);
        let is_of_group = visit.uri.path().starts_with("/groups/");
        Ok(Self {
            change: change.ok_or_else(|| no_such_verb(visit))?,
            is_of_group,
        })
    }

    async fn preview(&self, visit: &Visit) -> Result<Preview, Fault> {
        let back = self.send(visit, String::new(), true).await?;
        let noun = if self.is_of_group { "group" } else { "node" };
        let verb = self.change;
        let name = &visit.name;
        let text = if self.change == HoldChange::Unhold {
            format!(
                "kctl may change {noun} {name} again. Operations that wait for it continue at once."
            )
        } else {
            format!(
                "kctl begins no change on {noun} {name} until you unhold it. Kong keeps serving requests."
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

    async fn perform(&self, visit: &Visit, reason: String) -> Result<String, Fault> {
        self.send(visit, reason, false).await
    }
}
