//! Wraps the main part of a dashboard page, its [`Content`], in the frame that all pages share.
//!
//! A script in the browser keeps the page up to date. It requests the same address with `?live`,
//! and gets a stream with each new version of the main part.

use std::time::Duration;

use askama::Template;
use axum::http::StatusCode;
use axum::response::{Html, IntoResponse as _, Response};
use kctl_protocol::fault::Fault;

use super::advice::Advice;
use super::code::CodeLink;
use super::request::PageRequest;
use crate::http::assets::Assets;
use crate::http::errors::status_of;
use crate::http::sse;
use crate::http::state::HandlerState;
use crate::http::viewer::Viewer;

/// A live page is rendered again whenever the cluster's status changes, and after this time at the
/// latest, because it also shows data that the status lacks.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// The entries of the navigation: name and address.
const SECTIONS: [(&str, &str); 7] = [
    ("Overview", "/"),
    ("History", "/history"),
    ("Nodes", "/nodes"),
    ("Plugins", "/plugins"),
    ("Groups", "/groups"),
    ("Audit", "/audit"),
    ("Members", "/members"),
];

/// A page that updates live. A stream keeps the value between renderings, so it can hold caches.
pub(super) trait Page: Send + 'static {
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
pub(super) struct Content {
    /// For the browser's tab.
    pub title: String,
    /// What a screen reader announces when it changes.
    pub announcement: String,
    pub html: String,
    pub status: StatusCode,
}

/// An error with its hint. The template calls [`CodeLink`] and [`Advice`].
#[derive(Template)]
#[template(path = "fault.html")]
struct FaultBox<'a> {
    fault: &'a Fault,
}

#[derive(Template)]
#[template(path = "main.html")]
struct Main<'a> {
    /// The version of the script and the style sheet. The browser reloads the page if it changes.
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

// These templates have escaped their content already.
impl askama::filters::HtmlSafe for Main<'_> {}
impl askama::filters::HtmlSafe for FaultBox<'_> {}

impl Content {
    pub fn new(title: impl Into<String>, main: &impl Template) -> Self {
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
        let frame = Frame {
            assets: &shared.assets,
            member: shared.state.member,
            version: shared.state.version,
            viewer,
            sections: &SECTIONS,
            section: find_section(path),
            is_live: updates == Updates::Live,
            main: self.main(shared),
        };
        (self.status, Html(frame.render().unwrap_or_default())).into_response()
    }
}

/// The address of the section that `path` is in, such as `/nodes` for `/nodes/kong-1`.
fn find_section(path: &str) -> &'static str {
    // In reverse, because every path starts with the first section's `/`.
    SECTIONS
        .into_iter()
        .rev()
        .find(|(_, address)| path.starts_with(*address))
        .map_or("", |(_, address)| address)
}

/// Responds with the whole page, or to `?live` with a stream of its main part.
pub(super) async fn show(request: PageRequest, mut page: impl Page) -> Response {
    if request.query.live.is_some() {
        return stream_main_part(request, page);
    }
    let content = Content::or_error_page(page.render(&request).await);
    content.to_response(
        &request.shared,
        &request.viewer,
        request.uri.path(),
        Updates::Live,
    )
}

/// Sends the main part as a server-sent event whenever its HTML has changed.
fn stream_main_part(mut request: PageRequest, mut page: impl Page) -> Response {
    let shared = request.shared.clone();
    let views = sse::watch_views(&shared, Some(REFRESH_INTERVAL));
    let fragments = async_stream::stream! {
        let mut sent = String::new();
        for await view in views {
            request.view = view;
            let html = fragment(&mut page, &request).await;
            if html != sent {
                yield sse::fragment(&html);
                sent = html;
            }
        }
    };
    sse::sse_response(&shared, fragments)
}

/// Responds with a page that does not update itself.
pub(super) fn static_page(request: &PageRequest, rendered: Result<Content, Fault>) -> Response {
    Content::or_error_page(rendered).to_response(
        &request.shared,
        &request.viewer,
        request.uri.path(),
        Updates::Never,
    )
}

/// A page that says why a request was rejected.
pub(in crate::http) fn error_page(shared: &HandlerState, fault: &Fault) -> Response {
    let path_of_no_section = "";
    Content::or_error_page(Err(fault.clone())).to_response(
        shared,
        &Viewer::default(),
        path_of_no_section,
        Updates::Never,
    )
}

/// Renders the main part without the frame.
pub(super) async fn fragment(page: &mut impl Page, request: &PageRequest) -> String {
    Content::or_error_page(page.render(request).await)
        .main(&request.shared)
        .render()
        .unwrap_or_default()
}

/// The beginning of a text that may be long, such as a stack trace.
pub(super) fn clip(text: &str) -> String {
    const MAX_CHARS: usize = 600;
    text.char_indices()
        .nth(MAX_CHARS)
        .map_or_else(|| text.to_owned(), |(end, _)| format!("{} …", &text[..end]))
}
