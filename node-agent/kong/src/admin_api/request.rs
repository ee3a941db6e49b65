//! Sends single requests to Kong's APIs, and turns their responses into values or failures.
//!
//! It copes with responses that are not JSON, too large or endless. From the bottom up,
//! `send_with_retries` retries, `exchange` reads the body, and `send` recognizes an outage of the
//! database.

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use kctl_kong_config::secret::{KongText, MASK};
use kctl_net::http;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use reqwest::{Method, StatusCode};
use serde::Deserialize;
use serde_json::Value;

use super::{AdminApi, USER_AGENT, metrics, secret};
use crate::secrets;

/// Largest answer read, in bytes: a page of a thousand plugins with large configurations fits.
const MAX_BODY: usize = 64 << 20;
/// All requests are idempotent, so they can be retried.
const TRIES: usize = 3;
/// A message quotes at most this much of a text from Kong.
const MAX_QUOTED_CHARS: usize = 200;

impl AdminApi {
    /// Gets the JSON at `path`; `None` if Kong answers 404.
    pub(crate) async fn get_optional(&self, path: &str) -> Result<Option<Value>, Failure> {
        match self.request(Method::GET, path).await? {
            (StatusCode::NOT_FOUND, _) => Ok(None),
            (status, body) => parse_response(path, status, &body).map(Some),
        }
    }

    pub(super) async fn get_json(&self, path: &str) -> Result<Value, Failure> {
        let (status, body) = self.request(Method::GET, path).await?;
        parse_response(path, status, &body)
    }

    /// Sends a request. Retries when the connection closes without an answer: the worker may have
    /// shut down, and another one will answer.
    pub(super) async fn send_with_retries(
        &self,
        method: Method,
        path: &str,
        json: Option<&str>,
    ) -> Result<reqwest::Response, Failure> {
        let client = self
            .endpoint
            .client(self.timeout, self.credentials.certificate.as_ref())?;
        let token = self.credentials.token()?;
        let url = format!("{}{path}", self.endpoint.url());

        let mut tries = 1;
        loop {
            let mut request = client
                .request(method.clone(), &url)
                .header("connection", "close")
                .header("user-agent", USER_AGENT.as_str());
            if let Some(token) = &token {
                request = request.header(&self.token_header, token);
            }
            if let Some(secret) = &self.secret {
                request = request.header(secret::HEADER, secret.as_str());
            }
            if let Some(json) = json {
                request = request
                    .header("content-type", "application/json")
                    .body(json.to_owned());
            }
            metrics::count_request();
            match request.send().await {
                Err(error) if tries < TRIES && is_connection_lost(&error) => tries += 1,
                answer => return answer.map_err(|error| self.connection_failure(&url, &error)),
            }
        }
    }

    /// As [`Self::send`], for a request without a body.
    pub(super) async fn request(
        &self,
        method: Method,
        path: &str,
    ) -> Result<(StatusCode, Vec<u8>), Failure> {
        self.send(method, path, None).await
    }

    /// Sends a request, and returns the status and the body. If Kong fails because its database is
    /// down, the error says so.
    pub(super) fn send<'a>(
        &'a self,
        method: Method,
        path: &'a str,
        json: Option<&'a str>,
    ) -> BoxFuture<'a, Result<(StatusCode, Vec<u8>), Failure>> {
        // Boxed, because the futures of all callers would grow with it, and compile more slowly.
        Box::pin(async move {
            let exchange = self.exchange(method.clone(), path, json);
            self.unless_database_fails(&method, exchange).await
        })
    }

    /// Sends a request and reads the whole body, without a look at the database.
    pub(super) async fn exchange(
        &self,
        method: Method,
        path: &str,
        json: Option<&str>,
    ) -> Result<(StatusCode, Vec<u8>), Failure> {
        let response = self.send_with_retries(method, path, json).await?;
        let status = response.status();
        let mut body = Vec::new();
        read_body(path, response, MAX_BODY, |chunk| {
            body.extend_from_slice(chunk)
        })
        .await?;
        let url = self.endpoint.url();
        if let Some(rejection) = self
            .credentials
            .find_certificate_rejection(&url, status, &body)
        {
            return Err(rejection);
        }
        // Kong puts any bytes into its JSON, and one such value must not make a listing unreadable.
        Ok((status, String::from_utf8_lossy_owned(body).into_bytes()))
    }

    fn connection_failure(&self, url: &str, error: &reqwest::Error) -> Failure {
        match self.endpoint.explain_certificate_error(error) {
            Some(why) => Failure::new(
                Code::ADMIN_API_UNTRUSTED,
                format!("{}: {why}", self.endpoint.url()),
            ),
            None => Failure::new(
                Code::ADMIN_API_UNREACHABLE,
                format!("{url}: {}", http::failure_reason(error)),
            ),
        }
    }
}

/// Whether the connection was made, and then broke before the time limit.
fn is_connection_lost(error: &reqwest::Error) -> bool {
    !error.is_connect() && !error.is_timeout()
}

/// Passes a body to `visit` chunk by chunk.
pub(super) async fn read_body(
    path: &str,
    response: reqwest::Response,
    max_bytes: usize,
    mut visit: impl FnMut(&[u8]) + Send,
) -> Result<(), Failure> {
    let mut length = 0;
    let mut stream = response.bytes_stream();
    while let Some(chunk) = stream.next().await {
        let chunk = chunk.map_err(|error| {
            bad_response(&format!(
                "the answer to {path} broke off: {}",
                http::failure_reason(&error)
            ))
        })?;
        length += chunk.len();
        if length > max_bytes {
            return Err(bad_response(&format!(
                "the answer to {path} is larger than {max_bytes} bytes"
            )));
        }
        visit(&chunk);
    }
    Ok(())
}

pub(super) fn bad_response(message: &str) -> Failure {
    Failure::new(Code::ADMIN_API_BAD_ANSWER, message)
}

pub(super) fn parse_response<'a, T: Deserialize<'a>>(
    path: &str,
    status: StatusCode,
    body: &'a [u8],
) -> Result<T, Failure> {
    if status != StatusCode::OK {
        return Err(status_failure(path, status, body));
    }
    serde_json::from_slice(body).map_err(|_| {
        // Broken JSON from Kong has the values of any plugin. Another server's page has none.
        let excerpt = match body.trim_ascii_start() {
            [b'{' | b'[', ..] => MASK.to_owned(),
            _ => error_excerpt(body),
        };
        bad_response(&format!("{path} did not answer with JSON: {excerpt}"))
    })
}

pub(super) fn status_failure(path: &str, status: StatusCode, body: &[u8]) -> Failure {
    let code = match status.as_u16() {
        401 | 403 => Code::ADMIN_API_REFUSED,
        500..=599 => Code::ADMIN_API_BROKEN,
        _ => Code::ADMIN_API_BAD_ANSWER,
    };
    Failure::new(
        code,
        format!("{path} answered {status}: {}", error_excerpt(body)),
    )
}

/// The masked message of Kong's error object, or the beginning of a body without one.
pub(super) fn error_excerpt(body: &[u8]) -> String {
    to_printable_line(&secrets::mask(&error_message(body)))
}

pub(super) fn error_message(body: &[u8]) -> KongText {
    let answer: Value = serde_json::from_slice(body).unwrap_or_default();
    let whole = String::from_utf8_lossy(body);
    answer["message"].as_str().unwrap_or(&whole).into()
}

pub(super) fn to_printable_line(text: &str) -> String {
    secrets::to_line(text, MAX_QUOTED_CHARS)
}
