//! Streams of server-sent events, for `/events` and for the dashboard's live pages.
//!
//! A slow reader skips states and gets the newest one; nothing is queued.

use axum::response::IntoResponse as _;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderName, StatusCode};
use axum::response::Response;
use axum::response::sse::{Event, KeepAlive, Sse};
use futures_util::{Stream, StreamExt as _};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::StatusView;

use super::errors::fault_response;
use super::state::HandlerState;

/// Most event streams that one member serves at the same time.
pub(super) const MAX_STREAMS: usize = 256;

/// Changes closer together than this are sent as one.
const DEBOUNCE: Duration = Duration::from_millis(100);

/// Interval of heartbeats. They keep proxies from closing an idle stream, and let the page notice a
/// dead one.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// Time until a browser reconnects after the stream broke.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

pub(super) fn fragment(html: &str) -> Event {
    Event::default().event("fragment").data(html)
}

/// Yields the newest view at once, then after every change, and at the latest after `refresh`.
pub(super) fn watch_views(
    shared: &HandlerState,
    refresh: Option<Duration>,
) -> impl Stream<Item = Arc<StatusView>> + Send + use<> {
    let mut views = shared.state.views.clone();
    async_stream::stream! {
        loop {
            let view = views.borrow_and_update().clone();
            yield view;

            tokio::time::sleep(DEBOUNCE).await;
            let timeout = refresh.unwrap_or(Duration::MAX);
            if let Ok(Err(_closed)) = tokio::time::timeout(timeout, views.changed()).await {
                return;
            }
        }
    }
}

/// Sends `events` until the client leaves or the member shuts down.
pub(super) fn sse_response(
    shared: &HandlerState,
    events: impl Stream<Item = Event> + Send + 'static,
) -> Response {
    let Ok(permit) = shared.streams.clone().try_acquire_owned() else {
        let fault = Fault::new(
            Code::TOO_MANY_STREAMS,
            format!("this member already serves {MAX_STREAMS} event streams, its limit"),
        )
        .hint("watch another member, or read /api/v1/status");
        return fault_response(StatusCode::SERVICE_UNAVAILABLE, &fault);
    };

    let events = events
        .take_until(shared.state.shutdown.clone().cancelled_owned())
        .enumerate()
        .map(move |(index, event)| {
            // Released when the client disconnects and the stream is dropped.
            let _permit = &permit;
            // The first event also tells the browser how soon to reconnect.
            Ok::<_, Infallible>(if index == 0 {
                event.retry(RECONNECT_DELAY)
            } else {
                event
            })
        });
    let events =
        Sse::new(events).keep_alive(KeepAlive::new().interval(KEEP_ALIVE).event(heartbeat()));
    // The header keeps an nginx in front of the member from buffering the stream.
    let headers = [(HeaderName::from_static("x-accel-buffering"), "no")];
    (headers, events).into_response()
}

/// A comment for proxies, and an event for scripts, which cannot see comments.
fn heartbeat() -> Event {
    Event::default()
        .comment("keep-alive")
        .event("heartbeat")
        .data("1")
}
