//! The dashboard. Every page has an address and is complete without JavaScript. With `?live`, the same address streams the page's
//! main part after every change, so the script only has to insert it.
//!
//! Each module here prepares one page, or one part of several, for its template. Templates contain no decisions. No page grows
//! with the number of nodes.

mod action;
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
mod fix;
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
mod summary;
mod timeline;
mod visit;

use std::sync::Arc;
use std::time::Duration;

use askama::Template;
use axum::Router;
use axum::http::StatusCode;
use axum::response::{Html, IntoResponse, Response};
use axum::routing::get;
use kctl_shared::fault::Fault;

use self::action::{Action, HoldAction, OperationAction, PluginAction};
use self::code::CodeLink;
use self::fix::Fix;
pub(super) use self::visit::Visit;
use super::assets::Assets;
use super::session::status_of;
use super::viewer::Viewer;
use super::{HandlerState, events};

/// A live page is rendered again after this time at the latest, for what it shows besides the status.
const REFRESH: Duration = Duration::from_secs(2);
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
    fn button<A: Action>() -> axum::routing::MethodRouter<Arc<HandlerState>> {
        get(action::preview::<A>).post(action::confirm::<A>)
    }

    Router::new()
        .route("/", get(|visit| show(visit, overview::render)))
        .route("/problems", get(|visit| show(visit, attention::render)))
        .route("/nodes", get(|visit| show(visit, nodes::render)))
        .route(
            "/nodes/{id}",
            get(|visit| show(visit, node::Node::default())),
        )
        .route("/nodes/{id}/{verb}", button::<HoldAction>())
        .route("/plugins", get(|visit| show(visit, catalogue::render)))
        .route(
            "/plugins/{name}",
            get(|visit| show(visit, plugin::Plugin::default())),
        )
        .route("/plugins/{name}/diff", get(diff::show))
        .route("/plugins/{name}/{verb}", button::<PluginAction>())
        .route("/operations", get(|visit| show(visit, operations::render)))
        .route(
            "/operations/{id}",
            get(|visit| show(visit, timeline::render)),
        )
        .route("/operations/{id}/{verb}", button::<OperationAction>())
        .route("/groups", get(|visit| show(visit, groups::render)))
        .route("/groups/{name}/{verb}", button::<HoldAction>())
        .route("/audit", get(|visit| show(visit, audit::render)))
        .route("/codes/{name}", get(code::show))
        .route("/members", get(|visit| show(visit, quorum::render)))
}

/// A page that follows the cluster. A stream keeps its value from one rendering to the next.
trait Page: Send + 'static {
    fn render(&mut self, visit: &Visit) -> impl Future<Output = Result<Content, Fault>> + Send;
}

/// A page that keeps nothing is a function.
impl<F: Fn(&Visit) -> Result<Content, Fault> + Send + 'static> Page for F {
    async fn render(&mut self, visit: &Visit) -> Result<Content, Fault> {
        self(visit)
    }
}

/// The main part of a page.
#[derive(Debug)]
struct Content {
    /// For the browser's tab.
    title: String,
    /// What a screen reader announces when it changes.
    news: String,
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
    /// Address of the current one.
    section: &'a str,
    is_live: bool,
    main: Main<'a>,
}

/// Template types that render HTML and have escaped their content already.
macro_rules! markup {
    ($($template:ty),+ $(,)?) => { $(impl askama::filters::HtmlSafe for $template {})+ };
}
markup!(
    Main<'_>,
    FaultBox<'_>,
    CodeLink,
    Fix,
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
            news: title.clone(),
            title,
            html: main.render().unwrap_or_default(),
            status: StatusCode::OK,
        }
    }

    fn of(rendered: Result<Self, Fault>) -> Self {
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

    fn page(&self, shared: &HandlerState, viewer: &Viewer, path: &str, is_live: bool) -> Response {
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
            is_live,
            main: self.main(shared),
        };
        (self.status, Html(frame.render().unwrap_or_default())).into_response()
    }
}

async fn show(mut visit: Visit, mut page: impl Page) -> Response {
    if visit.query.live.is_none() {
        let content = Content::of(page.render(&visit).await);
        return content.page(&visit.shared, &visit.viewer, visit.uri.path(), true);
    }

    let shared = visit.shared.clone();
    let views = events::views(&shared, Some(REFRESH));
    let fragments = async_stream::stream! {
        let mut sent = String::new();
        for await view in views {
            visit.view = view;
            let html = fragment(&mut page, &visit).await;
            if html != sent {
                yield events::fragment(&html);
                sent = html;
            }
        }
    };
    events::answer(&shared, fragments)
}

/// Answers with a page that does not follow the cluster.
fn snapshot(visit: &Visit, rendered: Result<Content, Fault>) -> Response {
    Content::of(rendered).page(&visit.shared, &visit.viewer, visit.uri.path(), false)
}

/// A page that says why a request was rejected.
pub(super) fn refusal(shared: &HandlerState, fault: &Fault) -> Response {
    Content::of(Err(fault.clone())).page(shared, &Viewer::default(), "", false)
}

async fn fragment(page: &mut impl Page, visit: &Visit) -> String {
    Content::of(page.render(visit).await)
        .main(&visit.shared)
        .render()
        .unwrap_or_default()
}

/// The main part of the first page.
pub(super) async fn overview(visit: &Visit) -> String {
    fragment(&mut overview::render, visit).await
}

/// The beginning of a text that may be long, such as a stack trace.
fn clip(text: &str) -> String {
    const CHARS: usize = 600;
    text.char_indices()
        .nth(CHARS)
        .map_or_else(|| text.to_owned(), |(end, _)| format!("{} …", &text[..end]))
}
