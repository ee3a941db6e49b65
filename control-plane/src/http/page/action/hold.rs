//! `/nodes/{id}/{verb}` and `/groups/{name}/{verb}`: the same as `kctl node` and `kctl group` with `hold` and `unhold`.

use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::{HoldNodesRequest, SetGroupRequest};

use super::{Action, Preview, no_such_verb};
use crate::http::page::visit::answer;
use crate::http::page::{Visit, link};

#[derive(Clone, Copy, Debug)]
enum Verb {
    Hold,
    Unhold,
}

impl Verb {
    fn of(visit: &Visit) -> Result<Self, Fault> {
        match visit.verb.as_str() {
            "hold" => Ok(Self::Hold),
            "unhold" => Ok(Self::Unhold),
            _ => Err(no_such_verb(visit)),
        }
    }

    /// `noun` is the command of kctl.
    fn preview(self, visit: &Visit, noun: &str, back: String) -> Preview {
        let (verb, name) = (&visit.verb, &visit.name);
        let text = match self {
            Self::Hold => format!(
                "kctl begins no change on {noun} {name} until you unhold it. Kong keeps serving requests."
            ),
            Self::Unhold => {
                format!("kctl may change {noun} {name} again. Operations that wait for it continue at once.")
            }
        };
        let command = format!("kctl {noun} {verb} {name}");
        Preview { title: format!("{verb} {noun} {name}"), text, command, back, ..Preview::default() }
    }
}

#[derive(Debug)]
pub(in crate::http::page) struct NodeAction(Verb);

impl NodeAction {
    async fn send(visit: &Visit, reason: String, dry_run: bool) -> Result<String, Fault> {
        let asked =
            HoldNodesRequest { nodes: vec![visit.name.clone()], what: visit.verb.clone(), reason, dry_run };
        answer(visit.nodes().hold(asked).await).map(|_| link::node(&visit.name))
    }
}

impl Action for NodeAction {
    fn of(visit: &Visit) -> Result<Self, Fault> {
        Verb::of(visit).map(Self)
    }

    async fn preview(&self, visit: &Visit) -> Result<Preview, Fault> {
        Ok(self.0.preview(visit, "node", Self::send(visit, String::new(), true).await?))
    }

    async fn perform(&self, visit: &Visit, reason: String) -> Result<String, Fault> {
        Self::send(visit, reason, false).await
    }
}

#[derive(Debug)]
pub(in crate::http::page) struct GroupAction(Verb);

impl GroupAction {
    async fn send(visit: &Visit, reason: String, dry_run: bool) -> Result<String, Fault> {
        let (group, hold) = (visit.name.clone(), visit.verb.clone());
        let asked = SetGroupRequest { group, hold, reason, dry_run, ..SetGroupRequest::default() };
        answer(visit.groups().set(asked).await).map(|_| "/groups".into())
    }
}

impl Action for GroupAction {
    fn of(visit: &Visit) -> Result<Self, Fault> {
        Verb::of(visit).map(Self)
    }

    async fn preview(&self, visit: &Visit) -> Result<Preview, Fault> {
        Ok(self.0.preview(visit, "group", Self::send(visit, String::new(), true).await?))
    }

    async fn perform(&self, visit: &Visit, reason: String) -> Result<String, Fault> {
        Self::send(visit, reason, false).await
    }
}
