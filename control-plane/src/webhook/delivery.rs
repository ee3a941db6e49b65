//! Posts events to the webhook's receiver, with a bounded number of retries.

use std::fmt;
use std::time::Duration;

use http::{HeaderMap, StatusCode};
use kctl_net::http::{direct_client, failure_reason, public_client};
use kctl_protocol::fault::Fault;
use reqwest::redirect::Policy;
use reqwest::{Client, Url};

use super::event::Event;
use crate::config::webhook::invalid;

const TIMEOUT: Duration = Duration::from_secs(10);
/// Seconds before each retry.
const BACKOFF_SECONDS: [u64; 7] = [1, 2, 4, 8, 15, 30, 60];

pub(super) struct Receiver {
    client: Client,
    url: Url,
}

/// Hides the URL, which is often the only credential.
impl fmt::Debug for Receiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Receiver").finish_non_exhaustive()
    }
}

/// Why a request failed.
enum Failure {
    Transient(String),
    Permanent(String),
}

impl Receiver {
    pub(super) fn new(url: Url, headers: HeaderMap) -> Result<Self, Fault> {
        // Only `public_client` loads the machine's certificate store. Plain HTTP must also work
        // on a machine that has none.
        let builder = if url.scheme() == "https" {
            public_client()
        } else {
            direct_client()
        };
        let builder = builder
            .user_agent(concat!("kctl/", env!("CARGO_PKG_VERSION")))
            .default_headers(headers);
        // A redirect would take the headers to another address.
        let client = builder
            .redirect(Policy::none())
            .timeout(TIMEOUT)
            .build()
            .map_err(|e| {
                invalid(format!(
                    "cannot load the certificate authorities of this machine: {}",
                    failure_reason(&e)
                ))
                .hint("install the package ca-certificates, or set SSL_CERT_FILE")
            })?;
        Ok(Self { client, url })
    }

    /// # Errors
    /// The reason of the last failure, without the URL.
    pub(super) async fn deliver(&self, event: &Event) -> Result<(), String> {
        let mut pauses = BACKOFF_SECONDS.into_iter();
        loop {
            match (self.post(event).await, pauses.next()) {
                (Ok(()), _) => return Ok(()),
                (Err(Failure::Transient(why)), Some(seconds)) => {
                    tracing::info!(
                        event = event.id,
                        why,
                        "the webhook failed; retrying in {seconds} s"
                    );
                    tokio::time::sleep(Duration::from_secs(seconds)).await;
                }
                (Err(Failure::Transient(why) | Failure::Permanent(why)), _) => return Err(why),
            }
        }
    }

    async fn post(&self, event: &Event) -> Result<(), Failure> {
        let response = self.client.post(self.url.clone()).json(event).send().await;
        let status = response
            .map_err(|e| Failure::Transient(failure_reason(&e.without_url())))?
            .status();

        let why = format!("the receiver answered {status}");
        match status {
            _ if status.is_success() => Ok(()),
            _ if status.is_server_error() => Err(Failure::Transient(why)),
            StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS => {
                Err(Failure::Transient(why))
            }
            _ => Err(Failure::Permanent(why)),
        }
    }
}
