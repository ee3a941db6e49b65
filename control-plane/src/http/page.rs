//! The dashboard. Every page has an address and is complete without JavaScript. With `?live`, the
//! same address streams the page's main part after every change, so the script only has to insert
//! it.
//!
//! Each module here prepares one page, or one part of several, for its template. Templates contain
//! no decisions. No page grows with the number of nodes.
//!
//! A page's `render` turns a [`PageRequest`] into content, which [`frame`] sends to the
//! browser. Many imports of the modules are used only by their askama templates.

mod action;
mod advice;
mod attention;
mod audit;
mod badge;
mod bar;
mod catalogue;
mod change;
mod change_steps;
mod chart;
mod code;
mod configs;
mod diff;
mod evidence;
pub(super) mod frame;
mod groups;
mod history;
mod link;
mod matrix;
mod moment;
mod node;
mod nodes;
mod operation;
mod overview;
mod paging;
mod plugin;
mod quorum;
mod report;
mod request;
mod summary;
mod timeline;

use std::sync::Arc;

use axum::Router;
use axum::routing::get;

use self::action::{Action, ChangeAction, HoldAction, PluginRemoval};
use self::advice::Advice;
use self::code::CodeLink;
use super::state::HandlerState;
use frame::{fragment, show};

pub(super) use self::request::PageRequest;

pub(super) fn routes() -> Router<Arc<HandlerState>> {
    fn action_route<A: Action>() -> axum::routing::MethodRouter<Arc<HandlerState>> {
        get(action::preview::<A>).post(action::confirm::<A>)
    }

    Router::new()
        .route("/", get(|request| show(request, overview::render)))
        .route("/problems", get(|request| show(request, attention::render)))
        .route("/history", get(|request| show(request, history::render)))
        .route(
            "/history/{id}",
            get(|request| show(request, change::Change::default())),
        )
        .route("/history/{id}/{verb}", action_route::<ChangeAction>())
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
        .route("/plugins/{name}/{verb}", action_route::<PluginRemoval>())
        .route("/groups", get(|request| show(request, groups::render)))
        .route("/groups/{name}/{verb}", action_route::<HoldAction>())
        .route("/audit", get(|request| show(request, audit::render)))
        .route("/codes/{name}", get(code::show))
        .route("/members", get(|request| show(request, quorum::render)))
}

/// Template types that render HTML and have escaped their content already.
macro_rules! impl_html_safe {
    ($($template:ty),+ $(,)?) => { $(impl askama::filters::HtmlSafe for $template {})+ };
}
impl_html_safe!(
    CodeLink,
    Advice,
    attention::Attention<'_>,
    badge::StateBadge<'_>,
    evidence::Evidence<'_>,
    bar::Bar,
    catalogue::Catalogue<'_>,
    change_steps::ChangeSteps,
    chart::Chart<'_>,
    configs::Configs,
    history::ChangeList<'_>,
    link::Buttons,
    matrix::Matrix<'_>,
    moment::Moment,
    nodes::StateCounts<'_>,
    operation::OperationCard<'_>,
    paging::Paging,
    quorum::Quorum<'_>,
    report::ReportCard,
    evidence::AnswerChart,
    timeline::OperationDetails<'_>,
    timeline::Timeline<'_>,
);

/// The main part of the first page.
pub(super) async fn overview(request: &PageRequest) -> String {
    fragment(&mut overview::render, request).await
}
