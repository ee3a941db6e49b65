//! The dashboard. Every page has an address and is complete without JavaScript. With `?live`, the
//! same address streams the page's main part after every change, so the script only has to insert
//! it.
//!
//! Each module here prepares one page, or one part of several, for its template. Templates contain
//! no decisions. No page grows with the number of nodes.
//!
//! A page's `render` turns a [`PageRequest`] into [`Content`]. This file wraps that in the common
//! frame, or streams it. Many imports of the modules are used only by their askama templates.

mod action;
mod advice;
mod attention;
mod audit;
mod badge;
mod bar;
mod catalogue;
mod chart;
mod code;
mod configs;
mod diff;
mod evidence;
mod groups;
mod link;
mod matrix;
mod moment;
mod node;
mod nodes;
mod operation;
mod operations;
mod overview;
mod paging;
mod plugin;
mod quorum;
mod request;
mod summary;
mod timeline;

use std::sync::Arc;
use std::time::Duration;

use askama::Template;
use axum::Router;
use axum::http::StatusCode;
use axum::response::{Html, IntoResponse, Response};
use axum::routing::get;
use kctl_shared::fault::Fault;

use self::action::{Action, HoldAction, OperationAction, PluginAction};
use self::advice::Advice;
use self::code::CodeLink;
pub(super) use self::request::PageRequest;
use super::assets::Assets;
use super::session::status_of;
use super::viewer::Viewer;
use super::{HandlerState, events};

/// A live page is rendered again after this time at the latest, for what it shows besides the
/// status.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// The entries of the navigation: name and address.
const SECTIONS: [(&str, &str); 7] = [
    ("Overview", "/"),
    ("Nodes", "/nodes"),
    ("Plugins", "/plugins"),
    ("Operations", "/operations"),
    ("Groups", "/groups"),
    ("Audit", "/audit"),
    ("Members", "/members"),
];

pub(super) fn routes() -> Router<Arc<HandlerState>> {
    fn action_route<A: Action>() -> axum::routing::MethodRouter<Arc<HandlerState>> {
        get(action::preview::<A>).post(action::confirm::<A>)
    }

    Router::new()
        .route("/", get(|request| show(request, overview::render)))
        .route("/problems", get(|request| show(request, attention::render)))
        .route("/nodes", get(|request| show(request, nodes::render)))
        .route(
            "/nodes/{id}",
            get(|request| show(request, node::Node::default())),
        )
        .route("/nodes/{id}/{verb}", action_route::<HoldAction>())
        .route("/plugins", get(|request| show(request, catalogue::render)))
        .route(
            "/plugins/{name}",
            get(|request| show(request, plugin::Plugin::default())),
        )
        .route("/plugins/{name}/diff", get(diff::show))
        .route("/plugins/{name}/{verb}", action_route::<PluginAction>())
        .route(
            "/operations",
            get(|request| show(request, operations::render)),
        )
        .route(
            "/operations/{id}",
            get(|request| show(request, timeline::render)),
        )
        .route("/operations/{id}/{verb}", action_route::<OperationAction>())
        .route("/groups", get(|request| show(request, groups::render)))
        .route("/groups/{name}/{verb}", action_route::<HoldAction>())
        .route("/audit", get(|request| show(request, audit::render)))
        .route("/codes/{name}", get(code::show))
        .route("/members", get(|request| show(request, quorum::render)))
}

/// A page that updates live. A stream keeps the value between renderings, so it can hold caches.
trait Page: Send + 'static {
    fn render(
        &mut self,
        request: &PageRequest,
    ) -> impl Future<Output = Result<Content, Fault>> + Send;
}

/// A page without caches is a plain function.
impl<F: Fn(&PageRequest) -> Result<Content, Fault> + Send + 'static> Page for F {
    async fn render(&mut self, request: &PageRequest) -> Result<Content, Fault> {
        self(request)
    }
}

/// Whether the script keeps a page up to date.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Updates {
    Live,
    Never,
}

/// The main part of a page.
#[derive(Debug)]
struct Content {
    /// For the browser's tab.
    title: String,
    /// What a screen reader announces when it changes.
    announcement: String,
    html: String,
    status: StatusCode,
}

#[derive(Template)]
#[template(path = "fault.html")]
struct FaultBox<'a> {
    fault: &'a Fault,
}

#[derive(Template)]
#[template(path = "main.html")]
struct Main<'a> {
    /// Changes with each build of script and style; the page then reloads itself.
    edition: String,
    content: &'a Content,
}

#[derive(Template)]
#[template(path = "page.html")]
struct Frame<'a> {
    assets: &'a Assets,
    member: u64,
    version: &'a str,
    viewer: &'a Viewer,
    sections: &'a [(&'a str, &'a str)],
    /// Address of the current section.
    section: &'a str,
    is_live: bool,
    main: Main<'a>,
}

/// Template types that render HTML and have escaped their content already.
macro_rules! impl_html_safe {
    ($($template:ty),+ $(,)?) => { $(impl askama::filters::HtmlSafe for $template {})+ };
}
impl_html_safe!(
    Main<'_>,
    FaultBox<'_>,
    CodeLink,
    Advice,
    attention::Attention<'_>,
    badge::StateBadge<'_>,
    evidence::Evidence<'_>,
    bar::Bar,
    catalogue::Catalogue<'_>,
    chart::Chart<'_>,
    configs::Configs,
    link::Buttons,
    matrix::Matrix<'_>,
    moment::Moment,
    nodes::StateCounts<'_>,
    operation::OperationCard<'_>,
    operations::OperationTable<'_>,
    paging::Paging,
    quorum::Quorum<'_>,
    timeline::Timeline<'_>,
);

impl Content {
    fn new(title: impl Into<String>, main: &impl Template) -> Self {
        let title = title.into();
        // Templates only format strings and numbers into memory, which does not fail.
        Self {
            announcement: title.clone(),
            title,
            html: main.render().unwrap_or_default(),
            status: StatusCode::OK,
        }
    }

    /// The content, or an error page for the fault.
    fn or_error_page(rendered: Result<Self, Fault>) -> Self {
        rendered.unwrap_or_else(|fault| Self {
            status: status_of(&fault),
            ..Self::new(format!("✖ {}", fault.code), &FaultBox { fault: &fault })
        })
    }

    fn main(&self, shared: &HandlerState) -> Main<'_> {
        Main {
            edition: shared.assets.edition(),
            content: self,
        }
    }

    fn to_response(
        &self,
        shared: &HandlerState,
        viewer: &Viewer,
        path: &str,
        updates: Updates,
    ) -> Response {
        // In reverse, because every path starts with the first section's `/`.
        let section = SECTIONS
            .iter()
            .rev()
            .find(|(_, address)| path.starts_with(address));
        let frame = Frame {
            assets: &shared.assets,
            member: shared.state.member,
            version: shared.state.version,
            viewer,
            sections: &SECTIONS,
            section: section.map_or("", |(_, address)| address),
            is_live: updates == Updates::Live,
            main: self.main(shared),
        };
        (self.status, Html(frame.render().unwrap_or_default())).into_response()
    }
}

/// Responds with the whole page, or with `?live` with a stream of its main part.
async fn show(mut request: PageRequest, mut page: impl Page) -> Response {
    if request.query.live.is_none() {
        let content = Content::or_error_page(page.render(&request).await);
        return content.to_response(
            &request.shared,
            &request.viewer,
            request.uri.path(),
            Updates::Live,
        );
    }

    let shared = request.shared.clone();
    let views = events::watch_views(&shared, Some(REFRESH_INTERVAL));
    let fragments = async_stream::stream! {
        let mut sent = String::new();
        for await view in views {
            request.view = view;
            let html = fragment(&mut page, &request).await;
            if html != sent {
                yield events::fragment(&html);
                sent = html;
            }
        }
    };
    events::sse_response(&shared, fragments)
}

/// Responds with a page that does not update itself.
fn static_page(request: &PageRequest, rendered: Result<Content, Fault>) -> Response {
    Content::or_error_page(rendered).to_response(
        &request.shared,
        &request.viewer,
        request.uri.path(),
        Updates::Never,
    )
}

/// A page that says why a request was rejected.
pub(super) fn error_page(shared: &HandlerState, fault: &Fault) -> Response {
    Content::or_error_page(Err(fault.clone())).to_response(
        shared,
        &Viewer::default(),
        "",
        Updates::Never,
    )
}

async fn fragment(page: &mut impl Page, request: &PageRequest) -> String {
    Content::or_error_page(page.render(request).await)
        .main(&request.shared)
        .render()
        .unwrap_or_default()
}

/// The main part of the first page.
pub(super) async fn overview(request: &PageRequest) -> String {
    fragment(&mut overview::render, request).await
}

/// The beginning of a text that may be long, such as a stack trace.
fn clip(text: &str) -> String {
    const MAX_CHARS: usize = 600;
    text.char_indices()
        .nth(MAX_CHARS)
        .map_or_else(|| text.to_owned(), |(end, _)| format!("{} …", &text[..end]))
}
