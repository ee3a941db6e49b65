//! `/metrics`: the gauges of the newest view and the member's counters, in Prometheus' text format
//! 0.0.4.

mod gauges;

use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::runtime::spawn_blocking;
use kctl_protocol::time::Timestamp;
use prometheus_client::encoding::prometheus_text;
use prometheus_client::registry::Registry;
use serde::Deserialize;

use super::errors::fault_response;
use super::sse;
use super::state::Context;
use gauges::Scrape;

#[derive(Debug, Deserialize)]
pub(super) struct Selection {
    /// `false` leaves out the series that name a node.
    per_node: Option<bool>,
}

pub(super) async fn show(
    State(shared): Context,
    query: Result<Query<Selection>, QueryRejection>,
) -> Response {
    let Ok(Query(selection)) = query else {
        let fault = Fault::new(Code::INVALID_REQUEST, "per_node must be true or false");
        return fault_response(
            StatusCode::BAD_REQUEST,
            &fault.hint("GET /metrics?per_node=false"),
        );
    };

    let mut registry = Registry::default();
    shared.state.counters.register(&mut registry);
    registry.register_collector(Box::new(Scrape {
        view: shared.state.views.borrow().clone(),
        member: shared.state.reads.gauges(),
        version: shared.state.version,
        event_streams: (sse::MAX_STREAMS - shared.streams.available_permits()) as u64,
        now: Timestamp::now(),
        per_node: selection.per_node.unwrap_or(true),
    }));

    // Thousands of nodes make megabytes of text. Raft's heartbeats must not wait for that.
    let encoded = spawn_blocking(move || {
        let mut text = String::new();
        prometheus_text::encode(&mut text, &registry).map(|()| text)
    });
    match encoded.await {
        Ok(Ok(text)) => {
            let headers = [(header::CONTENT_TYPE, prometheus_text::CONTENT_TYPE)];
            (headers, text).into_response()
        }
        _ => fault_response(
            StatusCode::INTERNAL_SERVER_ERROR,
            &Fault::new(Code::INTERNAL, "cannot encode the metrics"),
        ),
    }
}
