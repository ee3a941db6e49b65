//! A service that is built into the simulated Kong, so that a test of slow requests needs no
//! upstream. `?delay=N` answers after N seconds, and `?delay=forever` streams without end.

use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::response::Response;
use futures_util::StreamExt;
use http::header::{self, HeaderValue};

/// The `host` that selects this service.
pub const HOST: &str = "standin-delay";
const MAX_DELAY_SECS: f64 = 3600.0;

/// A body that sends one dot at once, and another every second.
fn endless_body() -> Body {
    fn dot() -> Result<Bytes, std::convert::Infallible> {
        Ok(Bytes::from_static(b"."))
    }
    let first = futures_util::stream::once(async { dot() });
    let later = futures_util::stream::repeat(()).then(|()| async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        dot()
    });
    Body::from_stream(first.chain(later))
}

/// Answers a request to [`HOST`].
pub(crate) async fn respond(query: &str) -> Response {
    let delay = query
        .split('&')
        .find_map(|pair| pair.strip_prefix("delay="))
        .unwrap_or("0");
    let body = if delay == "forever" {
        endless_body()
    } else {
        let seconds = delay
            .parse::<f64>()
            .unwrap_or_default()
            .clamp(0.0, MAX_DELAY_SECS);
        tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
        Body::from("slow done")
    };
    let mut response = Response::new(body);
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("text/plain; charset=UTF-8"),
    );
    response
}
