//! `/events`: sends the current status, then every change, as server-sent events.
//!
//! Each change is sent twice: `status` carries the JSON of `/api/v1/status`, `fragment` the HTML that shows it. A slow
//! reader skips states and gets the newest one; nothing is queued.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderName, StatusCode};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use futures_util::Stream;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::StatusView;

use super::session::Viewer;
use super::{Context, HandlerState, page, refuse};

/// Most event streams that one member serves at the same time.
pub(super) const MAX_STREAMS: usize = 256;
/// Changes closer together than this are sent as one.
const MERGE: Duration = Duration::from_millis(100);
/// Interval of heartbeats. They keep proxies from closing an idle stream, and let the page notice a dead one.
const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// Time until a browser reconnects after the stream broke.
const RETRY: Duration = Duration::from_secs(1);

pub(super) async fn stream(State(shared): Context, viewer: Option<Extension<Viewer>>) -> Response {
    let viewer = viewer.map(|viewer| viewer.0).unwrap_or_default();
    let Ok(permit) = shared.streams.clone().try_acquire_owned() else {
        let fault = Fault::new(
            Code::TOO_MANY_STREAMS,
            format!("this member already serves {MAX_STREAMS} event streams, its limit"),
        )
        .hint("watch another member, or read /api/v1/status");
        return refuse(StatusCode::SERVICE_UNAVAILABLE, &fault);
    };
    let keep_alive = KeepAlive::new().interval(KEEP_ALIVE).event(heartbeat());
    let events = Sse::new(changes(shared, viewer, permit)).keep_alive(keep_alive);
    ([(HeaderName::from_static("x-accel-buffering"), "no")], events).into_response()
}

/// A comment for proxies, and an event for scripts, which cannot see comments.
fn heartbeat() -> Event {
    Event::default().comment("keep-alive").event("heartbeat").data("1")
}

fn changes(
    shared: Arc<HandlerState>,
    viewer: Viewer,
    permit: tokio::sync::OwnedSemaphorePermit,
) -> impl Stream<Item = Result<Event, Infallible>> + Send + 'static {
    async_stream::stream! {
        // Released when the client disconnects and the stream is dropped.
        let _permit = permit;
        let mut views = shared.state.views.clone();
        let shutdown = shared.state.shutdown.clone();
        let mut first = true;
        loop {
            let view = views.borrow_and_update().clone();
            let [status, fragment] = events(&shared, &view, &viewer);
            yield Ok(if first { status.retry(RETRY) } else { status });
            yield Ok(fragment);
            first = false;
            // Cancel-safe: both arms wait for a condition that stays true.
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = tokio::time::sleep(MERGE) => {}
            }
            tokio::select! {
                () = shutdown.cancelled() => return,
                changed = views.changed() => if changed.is_err() { return },
            }
        }
    }
}

fn events(shared: &HandlerState, view: &StatusView, viewer: &Viewer) -> [Event; 2] {
    // Views contain only strings and numbers, so neither call fails.
    let status = serde_json::to_string(view).unwrap_or_default();
    let fragment = page::fragment(shared, view, viewer).unwrap_or_default();
    [Event::default().event("status").data(status), Event::default().event("fragment").data(fragment)]
}
