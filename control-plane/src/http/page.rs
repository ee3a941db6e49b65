//! The dashboard: a single page that is complete without JavaScript. The same code renders its live part for the page
//! and for the event stream, so the script only has to insert it.
//!
//! Each module here prepares one part of the view for its template. Templates contain no decisions.

mod attention;
mod badge;
mod catalogue;
mod matrix;
mod moment;
mod operation;
mod quorum;
mod summary;

use askama::Template;
use axum::Extension;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{Html, IntoResponse, Response};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::{OperationView, StatusView};

use self::attention::Attention;
use self::catalogue::Catalogue;
use self::matrix::Matrix;
use self::operation::OperationCard;
use self::quorum::Quorum;
use self::summary::Summary;
use super::assets::Assets;
use super::session::Viewer;
use super::{Context, HandlerState, refuse};

/// Ended operations that are shown under the running ones.
const RECENT: usize = 5;

#[derive(Template)]
#[template(path = "page.html")]
struct Page<'a> {
    assets: &'a Assets,
    member: u64,
    version: &'a str,
    viewer: &'a Viewer,
    live: LiveSection<'a>,
}

/// Everything that changes.
#[derive(Template)]
#[template(path = "live.html")]
struct LiveSection<'a> {
    /// Changes with each build of script and style; the page then reloads itself.
    edition: String,
    summary: Summary,
    attention: Attention<'a>,
    quorum: Quorum<'a>,
    running: Vec<OperationCard<'a>>,
    ended: Vec<OperationCard<'a>>,
    matrix: Matrix<'a>,
    catalogue: Catalogue<'a>,
}

/// Template types that render HTML and have escaped their content already.
macro_rules! markup {
    ($($template:ty),+ $(,)?) => { $(impl askama::filters::HtmlSafe for $template {})+ };
}
markup!(
    LiveSection<'_>,
    Quorum<'_>,
    OperationCard<'_>,
    Matrix<'_>,
    Attention<'_>,
    Catalogue<'_>,
    badge::StateBadge<'_>,
    moment::Moment
);

impl<'a> LiveSection<'a> {
    fn new(
        shared: &HandlerState,
        view: &'a StatusView,
        ended: &'a [OperationView],
        viewer: &'a Viewer,
    ) -> Self {
        let (over, running): (Vec<_>, Vec<_>) = view.operations.iter().partition(|o| o.finished_at.is_some());
        // The view and the state are read at different moments, so an operation may have ended in only one of them.
        let unknown = over.into_iter().filter(|o| ended.iter().all(|e| e.id != o.id));
        let known = ended.iter().filter(|e| running.iter().all(|r| r.id != e.id));
        let ended = unknown.chain(known).map(|operation| OperationCard::new(operation, viewer)).collect();
        Self {
            edition: shared.assets.edition(),
            summary: Summary::new(view),
            attention: Attention::new(view),
            quorum: Quorum::new(view.cluster.as_ref(), shared.state.member),
            running: running.into_iter().map(|operation| OperationCard::new(operation, viewer)).collect(),
            ended,
            matrix: Matrix::new(view),
            catalogue: Catalogue::new(view),
        }
    }
}

pub(super) async fn show(State(shared): Context, viewer: Option<Extension<Viewer>>) -> Response {
    let viewer = viewer.map(|viewer| viewer.0).unwrap_or_default();
    let view = shared.state.views.borrow().clone();
    let ended = (shared.state.ended)(RECENT);
    let page = Page {
        assets: &shared.assets,
        member: shared.state.member,
        version: shared.state.version,
        viewer: &viewer,
        live: LiveSection::new(&shared, &view, &ended, &viewer),
    };
    match page.render() {
        Ok(html) => Html(html).into_response(),
        Err(error) => {
            let fault = Fault::new(Code::INTERNAL, format!("cannot render the page: {error}"))
                .hint("GET /api/v1/status");
            refuse(StatusCode::INTERNAL_SERVER_ERROR, &fault)
        }
    }
}

/// Renders only the live part.
pub(super) fn fragment(shared: &HandlerState, view: &StatusView, viewer: &Viewer) -> askama::Result<String> {
    let ended = (shared.state.ended)(RECENT);
    LiveSection::new(shared, view, &ended, viewer).render()
}
