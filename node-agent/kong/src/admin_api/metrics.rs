//! Request counters of nginx and of the `prometheus` plugin, from the Admin or the Status API.

use std::sync::atomic::{AtomicU64, Ordering};

use kctl_protocol::spec::Failure;
use reqwest::{Method, StatusCode};
use serde::Deserialize;

use super::scrape::{ResponseCounters, Scrape};
use super::{AdminApi, read_body, status_failure};

/// Largest `/metrics` answer that is read, in bytes. It is parsed as a stream and never held in
/// memory.
pub(super) const MAX_METRICS: usize = 32 << 20;

/// The value of [`requests_sent`]. It is global, because an [`AdminApi`] lives for only one use.
static SENT: AtomicU64 = AtomicU64::new(0);

pub(super) fn count_request() {
    SENT.fetch_add(1, Ordering::Relaxed);
}

/// Requests that this process has sent to Kong's APIs. They are part of
/// [`ServerGauges::total_requests`].
pub fn requests_sent() -> u64 {
    SENT.load(Ordering::Relaxed)
}

/// What nginx counts on all its listeners.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct ServerGauges {
    /// Requests in flight.
    pub connections_writing: u64,
    /// Requests since Kong's start.
    pub total_requests: u64,
}

impl AdminApi {
    pub async fn gauges(&self) -> Option<ServerGauges> {
        ServerGauges::deserialize(self.get_json("/status").await.ok()?.get("server")?).ok()
    }

    /// Whether a worker answers at all. The path does not exist, so Kong needs no database for it.
    pub async fn is_answering(&self) -> bool {
        self.send_with_retries(Method::GET, "/status/none", None)
            .await
            .is_ok()
    }

    /// Requests that Kong answered since its start; `None` when it does not count them by status
    /// code.
    ///
    /// # Errors
    /// As [`Self::root`]; `ADMIN_API_BAD_ANSWER` where the plugin is not loaded.
    pub async fn scrape_responses(&self) -> Result<Option<ResponseCounters>, Failure> {
        let path = "/metrics";
        let response = self.send_with_retries(Method::GET, path, None).await?;
        if response.status() != StatusCode::OK {
            return Err(status_failure(path, response.status(), b""));
        }
        let mut scrape = Scrape::default();
        read_body(path, response, MAX_METRICS, |chunk| scrape.feed(chunk)).await?;
        Ok(scrape.end())
    }
}
