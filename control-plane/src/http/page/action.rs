//! The buttons. Each leads to a preview, which is the leader's answer to a dry run, and from there to the change.
//!
//! Both are the gRPC calls that kctl makes, in the viewer's name, so the same roles and guards decide.

mod hold;
mod operation;
mod plugin;

use askama::Template;
use axum::Form;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Redirect, Response};
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::operation_log;
use kctl_shared::proto::v1::{OperationView, StepView};
use serde::Deserialize;

pub(super) use self::hold::HoldAction;
pub(super) use self::operation::OperationAction;
pub(super) use self::plugin::PluginAction;
use super::badge::StateBadge;
use super::evidence::Evidence;
use super::fix::Fix;
use super::{Content, Visit, snapshot};
use crate::http::refuse;
use crate::http::session::{status_of, wants_html};
use crate::http::viewer::check_form;

/// A change that the path and the query of a request describe.
pub(super) trait Action: Sized + Send + Sync + 'static {
    fn of(visit: &Visit) -> Result<Self, Fault>;

    /// Changes nothing.
    fn preview(&self, visit: &Visit) -> impl Future<Output = Result<Preview, Fault>> + Send;

    /// Makes the change, and returns the address of the page that shows its effect.
    fn perform(
        &self,
        visit: &Visit,
        reason: String,
    ) -> impl Future<Output = Result<String, Fault>> + Send;
}

#[derive(Debug, Default)]
pub(super) struct Preview {
    /// E.g. `Remove rate-guard`.
    title: String,
    /// What the change does.
    text: String,
    /// The operation as it would be afterwards.
    plan: Option<OperationView>,
    warnings: Vec<String>,
    /// The same change in a terminal.
    command: String,
    /// The page that the button was on.
    back: String,
    /// What the person agrees to. If it differs at the time of the confirmation, they get the new preview.
    terms: String,
    needs_reason: bool,
    /// A name that the person has to type.
    typed: Option<String>,
}

#[derive(Template)]
#[template(path = "preview.html")]
struct PreviewPage<'a> {
    preview: &'a Preview,
    verb: &'a str,
    /// See [`crate::http::viewer::Viewer::form`].
    form: &'a str,
    terms: String,
    reason: &'a str,
    /// Why the last confirmation changed nothing.
    objection: &'a str,
}

#[derive(Deserialize)]
pub(super) struct Confirmation {
    form: String,
    #[serde(default)]
    reason: String,
    /// Hash of [`Preview::terms`]. Absent from the pages of earlier versions.
    terms: Option<String>,
    #[serde(default)]
    typed: String,
}

impl Preview {
    fn terms_hash(&self) -> String {
        Digest::of(self.terms.as_bytes()).hex()
    }

    fn content(&self, visit: &Visit, reason: &str, objection: &str) -> Content {
        let verb = visit.verb.as_str();
        let form = visit.viewer.form.as_str();
        let page = PreviewPage {
            preview: self,
            verb,
            form,
            terms: self.terms_hash(),
            reason,
            objection,
        };
        let status = if objection.is_empty() {
            StatusCode::OK
        } else {
            StatusCode::CONFLICT
        };
        Content {
            status,
            ..Content::new(&self.title, &page)
        }
    }

    fn objection(&self, given: &Confirmation) -> Option<String> {
        match &self.typed {
            _ if given.terms.as_ref().is_some_and(|terms| *terms != self.terms_hash()) => Some(
                "Nothing was changed, because the plan has changed since your preview. Check the new plan below."
                    .into(),
            ),
            Some(name) if given.typed.trim() != name => {
                Some(format!("Nothing was changed: type {name} to confirm."))
            }
            _ => None,
        }
    }
}

pub(super) async fn preview<A: Action>(visit: Visit) -> Response {
    let shown = async {
        if visit.viewer.form.is_empty() {
            let message = "in a cluster without credentials, the buttons work only through kctl";
            return Err(Fault::new(Code::NOT_ALLOWED, message).hint("kctl dashboard"));
        }
        Ok(A::of(&visit)?
            .preview(&visit)
            .await?
            .content(&visit, "", ""))
    };
    let shown = shown.await;
    snapshot(&visit, shown)
}

pub(super) async fn confirm<A: Action>(
    visit: Visit,
    headers: HeaderMap,
    Form(given): Form<Confirmation>,
) -> Response {
    let answer = async {
        check_form(&visit.viewer.form, &given.form)?;
        let action = A::of(&visit)?;
        let preview = action.preview(&visit).await?;
        if let Some(objection) = preview.objection(&given) {
            return Ok(snapshot(
                &visit,
                Ok(preview.content(&visit, &given.reason, &objection)),
            ));
        }

        tracing::info!(
            path = visit.uri.path(),
            name = visit.viewer.name,
            "asked for on the dashboard"
        );
        let next = action
            .perform(&visit, given.reason.trim().to_owned())
            .await?;
        Ok::<_, Fault>(Redirect::to(&next).into_response())
    };
    match answer.await {
        Ok(response) => response,
        Err(fault) if wants_html(&headers) => snapshot(&visit, Err(fault)),
        Err(fault) => refuse(status_of(&fault), &fault),
    }
}

fn no_such_verb(visit: &Visit) -> Fault {
    Fault::new(
        Code::NOT_FOUND,
        format!("there is no action {:?}", visit.verb),
    )
}

fn request_id() -> String {
    uuid::Uuid::now_v7().to_string()
}

/// The nodes of a step: a few by name, and the number of the others.
fn nodes_of(step: &StepView) -> String {
    let mut nodes: Vec<&str> = step.nodes.iter().map(|node| node.node.as_str()).collect();
    alphanumeric_sort::sort_str_slice(&mut nodes);
    kctl_shared::attention::names(&nodes)
}
