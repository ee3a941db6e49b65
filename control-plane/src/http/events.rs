//! `/events` sends each change twice: the event `status` carries the JSON of `/api/v1/status`, and
//! `fragment` the HTML of the first page.

use axum::response::Response;
use axum::response::sse::Event;

use super::page::{self, PageRequest};
use super::sse::{fragment, sse_response, watch_views};

pub(super) async fn stream(mut request: PageRequest) -> Response {
    let shared = request.shared.clone();
    let views = watch_views(&shared, None);
    let events = async_stream::stream! {
        for await view in views {
            // Views contain only strings and numbers, so this does not fail.
            let json = serde_json::to_string(&*view).unwrap_or_default();
            yield Event::default().event("status").data(json);
            request.view = view;
            yield fragment(&page::overview(&request).await);
        }
    };
    sse_response(&shared, events)
}
