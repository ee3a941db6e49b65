//! The dashboard's buttons. Each change takes two requests to the same address:
//!
//! 1. `GET` shows a preview, which is the leader's answer to a dry run, and a form to confirm it.
//! 2. `POST` repeats the dry run. If the plan is still the same, it makes the change.
//!
//! Both use the gRPC calls that kctl makes, with the viewer's credentials, so the same checks
//! apply.

mod change;
mod hold;
mod operation;
mod plugin;

use askama::Template;
use axum::Form;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Redirect, Response};
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::operation_log;
use kctl_protocol::proto::v1::{OperationView, StepView};
use serde::Deserialize;

use super::PageRequest;
use super::advice::Advice;
use super::badge::StateBadge;
use super::evidence::Evidence;
use super::frame::{Content, static_page};
use super::report::ReportCard;
use crate::http::errors::{fault_response, status_of, wants_html};
use crate::http::viewer::check_csrf_token;

pub(super) use self::change::ChangeAction;
pub(super) use self::hold::HoldAction;
pub(super) use self::plugin::PluginRemoval;

/// A change that the path and the query of a request describe.
pub(super) trait Action: Sized + Send + Sync + 'static {
    fn from_request(request: &PageRequest) -> Result<Self, Fault>;

    /// Describes the change by a dry run.
    fn preview(&self, request: &PageRequest)
    -> impl Future<Output = Result<Preview, Fault>> + Send;

    /// Makes the change, and returns the address of the page that shows its effect.
    fn perform(
        &self,
        request: &PageRequest,
        reason: String,
    ) -> impl Future<Output = Result<String, Fault>> + Send;
}

/// Whether a gRPC call of an action changes anything.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    DryRun,
    Commit,
}

#[derive(Debug, Default)]
pub(super) struct Preview {
    /// E.g. `Remove rate-guard`.
    title: String,
    /// What the change does.
    text: String,
    /// The operation as it would be afterwards.
    plan: Option<OperationView>,
    /// The steps of an undo of a whole change.
    report: ReportCard,
    warnings: Vec<String>,
    /// The same change in a terminal.
    command: String,
    /// The page that the button was on.
    back: String,
    /// The facts that the person agrees to, such as the release's digest and the target nodes. This
    /// text is never shown. The form carries its hash, and a confirmation with another hash gets a
    /// new preview.
    terms: String,
    needs_reason: bool,
    /// A name that the person has to type.
    name_to_type: Option<String>,
}

#[derive(Template)]
#[template(path = "preview.html")]
struct PreviewPage<'a> {
    preview: &'a Preview,
    verb: &'a str,
    csrf_token: &'a str,
    /// Hash of [`Preview::terms`].
    terms: String,
    reason: &'a str,
    /// Why the last confirmation was rejected; empty in the first preview.
    objection: &'a str,
}

/// The fields of the preview's form.
#[derive(Deserialize)]
pub(super) struct Confirmation {
    /// The CSRF token.
    form: String,
    #[serde(default)]
    reason: String,
    /// Hash of [`Preview::terms`].
    #[serde(default)]
    terms: String,
    /// The user's input for [`Preview::name_to_type`].
    #[serde(default)]
    typed: String,
}

impl Preview {
    fn terms_hash(&self) -> String {
        Digest::of(self.terms.as_bytes()).hex()
    }

    /// Renders the preview with its form. After a rejected confirmation, the page shows the
    /// `objection`, and keeps the `reason` that the person has typed.
    fn content(&self, request: &PageRequest, reason: &str, objection: Option<&str>) -> Content {
        let page = PreviewPage {
            preview: self,
            verb: &request.verb,
            csrf_token: &request.viewer.csrf_token,
            terms: self.terms_hash(),
            reason,
            objection: objection.unwrap_or_default(),
        };
        let status = if objection.is_none() {
            StatusCode::OK
        } else {
            StatusCode::CONFLICT
        };
        Content {
            status,
            ..Content::new(&self.title, &page)
        }
    }

    /// Why the confirmation must not make the change, if there is a reason.
    fn objection(&self, confirmation: &Confirmation) -> Option<String> {
        if confirmation.terms != self.terms_hash() {
            let message = "Nothing was changed, because the plan has changed since your preview. \
                Check the new plan below.";
            return Some(message.into());
        }
        if let Some(name) = &self.name_to_type
            && confirmation.typed.trim() != name
        {
            return Some(format!("Nothing was changed: type {name} to confirm."));
        }
        None
    }
}

pub(super) async fn preview<A: Action>(request: PageRequest) -> Response {
    let content = render_preview::<A>(&request).await;
    static_page(&request, content)
}

async fn render_preview<A: Action>(request: &PageRequest) -> Result<Content, Fault> {
    // A CSRF token is derived from a session or from the header that `kctl dashboard` sends.
    if request.viewer.csrf_token.is_empty() {
        let message = "in a cluster without credentials, the buttons work only through kctl";
        return Err(Fault::new(Code::NOT_ALLOWED, message).hint("kctl dashboard"));
    }
    let preview = A::from_request(request)?.preview(request).await?;
    let typed_reason = "";
    let objection = None;
    Ok(preview.content(request, typed_reason, objection))
}

pub(super) async fn confirm<A: Action>(
    request: PageRequest,
    headers: HeaderMap,
    Form(confirmation): Form<Confirmation>,
) -> Response {
    match try_confirm::<A>(&request, &confirmation).await {
        Ok(response) => response,
        Err(fault) if wants_html(&headers) => static_page(&request, Err(fault)),
        Err(fault) => fault_response(status_of(&fault), &fault),
    }
}

async fn try_confirm<A: Action>(
    request: &PageRequest,
    confirmation: &Confirmation,
) -> Result<Response, Fault> {
    check_csrf_token(&request.viewer.csrf_token, &confirmation.form)?;
    let action = A::from_request(request)?;
    let preview = action.preview(request).await?;
    if let Some(objection) = preview.objection(confirmation) {
        let content = preview.content(request, &confirmation.reason, Some(&objection));
        return Ok(static_page(request, Ok(content)));
    }

    tracing::info!(
        path = request.uri.path(),
        name = request.viewer.name,
        "asked for on the dashboard"
    );
    let next_page = action
        .perform(request, confirmation.reason.trim().to_owned())
        .await?;
    Ok(Redirect::to(&next_page).into_response())
}

fn no_such_verb(request: &PageRequest) -> Fault {
    Fault::new(
        Code::NOT_FOUND,
        format!("there is no action {:?}", request.verb),
    )
}

fn request_id() -> String {
    uuid::Uuid::now_v7().to_string()
}

/// For the template: a few nodes of the step by name, and the number of the others.
fn nodes_of(step: &StepView) -> String {
    let mut nodes: Vec<&str> = step.nodes.iter().map(|node| node.node.as_str()).collect();
    alphanumeric_sort::sort_str_slice(&mut nodes);
    kctl_protocol::attention::join_names(&nodes)
}
