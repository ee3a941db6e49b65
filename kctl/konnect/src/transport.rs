//! Sends requests to Konnect: adds the token, retries, and words the errors.
//!
//! Every request is idempotent. No redirect is followed, so the token reaches only one host.

use std::time::Duration;

use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use kctl_net::http;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use reqwest::header::RETRY_AFTER;
use reqwest::{Client, ClientBuilder, Method, Proxy, StatusCode, Url, redirect};
use serde_json::Value;

use crate::address::KonnectAddress;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Kong's own clients retry a 429 this often, and pause this long without `Retry-After`.
const RATE_LIMIT_RETRIES: u32 = 10;
const RATE_LIMIT_PAUSE: Duration = Duration::from_secs(10);
/// Enough for a broken connection or a restart behind a load balancer.
const OUTAGE_RETRIES: u32 = 3;
const MIN_PAUSE: Duration = Duration::from_secs(1);
/// A command fails rather than seem to hang.
const MAX_PAUSE: Duration = Duration::from_mins(5);
const MAX_QUOTED_CHARS: usize = 500;

const REPEAT: &str = "repeat the command later; to work without Konnect, unset KCTL_KONNECT_URL";

pub struct KonnectTransport {
    pub(crate) address: KonnectAddress,
    client: Client,
    token: String,
    report_pause: Box<dyn Fn(String) + Send + Sync>,
}

impl std::fmt::Debug for KonnectTransport {
    /// Omits the token.
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{:?}", self.address)
    }
}

struct Answer {
    status: StatusCode,
    retry_after: Option<Duration>,
    /// Null unless it is JSON.
    body: Value,
}

impl KonnectTransport {
    /// `report_pause` gets a sentence before each wait that Konnect causes.
    ///
    /// # Errors
    /// `CONFIG_INVALID` for a malformed token, `KONNECT_FAILED` without a certificate store.
    pub fn new(
        address: KonnectAddress,
        token: &str,
        proxies: Vec<Proxy>,
        report_pause: impl Fn(String) + Send + Sync + 'static,
    ) -> Result<Self, Fault> {
        let token = token.trim();
        if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            let message = "the token for Konnect is missing, or is not a single word";
            return Err(Fault::new(Code::CONFIG_INVALID, message)
                .hint("set KCTL_KONNECT_TOKEN or KCTL_KONNECT_TOKEN_FILE"));
        }
        let mut builder = if address.is_encrypted() {
            http::public_client()
        } else {
            http::direct_client()
        };
        if !address.is_loopback() {
            builder = proxies.into_iter().fold(builder, ClientBuilder::proxy);
        }
        let client = builder
            .redirect(redirect::Policy::none())
            .timeout(REQUEST_TIMEOUT)
            .user_agent(concat!("kctl/", env!("CARGO_PKG_VERSION")))
            .build()
            .map_err(|error| unreachable(&error))?;
        Ok(Self {
            address,
            client,
            token: token.to_owned(),
            report_pause: Box::new(report_pause),
        })
    }

    /// Returns the body of a success, or `None` for 404.
    pub(crate) async fn send(
        &self,
        method: Method,
        url: &Url,
        body: Option<&Value>,
    ) -> Result<Option<Value>, Fault> {
        // Answers with 429 and all other failures are counted apart, because each kind has its own
        // limit of retries.
        let mut rate_limits = 0;
        let mut outages = 0;
        loop {
            let result = self.send_once(&method, url, body).await;
            let counter = match &result {
                Ok(answer) if answer.status == StatusCode::TOO_MANY_REQUESTS => &mut rate_limits,
                _ => &mut outages,
            };
            let retries = *counter;
            *counter += 1;
            match result {
                Ok(answer) if answer.status.is_success() => return Ok(Some(answer.body)),
                Ok(answer) if answer.status == StatusCode::NOT_FOUND => return Ok(None),
                Ok(answer) => {
                    let Some(pause) = choose_pause(&answer, retries) else {
                        return Err(self.explain(&method, url, &answer));
                    };
                    let status = answer.status;
                    (self.report_pause)(format!("Konnect answered {status}; waiting {pause:.0?}"));
                    tokio::time::sleep(pause).await;
                }
                Err(_) if retries < OUTAGE_RETRIES => tokio::time::sleep(MIN_PAUSE).await,
                Err(error) => return Err(unreachable(&error)),
            }
        }
    }

    async fn send_once(
        &self,
        method: &Method,
        url: &Url,
        body: Option<&Value>,
    ) -> reqwest::Result<Answer> {
        let mut request = self.client.request(method.clone(), url.clone());
        if let Some(body) = body {
            request = request.json(body);
        }
        let response = request.bearer_auth(&self.token).send().await?;
        let retry_after = response
            .headers()
            .get(RETRY_AFTER)
            .and_then(|value| parse_retry_after(value.to_str().ok()?, Timestamp::now()));
        Ok(Answer {
            status: response.status(),
            retry_after,
            body: serde_json::from_slice(&response.bytes().await?).unwrap_or_default(),
        })
    }

    fn explain(&self, method: &Method, url: &Url, answer: &Answer) -> Fault {
        let status = answer.status;
        // A server may echo the request.
        let reasons: String = quote_reasons(&answer.body)
            .replace(&self.token, "***")
            .replace(char::is_control, " ")
            .chars()
            .take(MAX_QUOTED_CHARS)
            .collect();
        let mut message = format!(
            "Konnect answered {status} to {method} {}{reasons}",
            url.path()
        );
        if let Some(pause) = answer.retry_after {
            message += &format!("; it asks to wait {pause:.0?}");
        }
        let (code, hint) = match status.as_u16() {
            401 => (
                Code::KONNECT_DENIED,
                "renew the token for Konnect, and repeat the command",
            ),
            403 => (
                Code::KONNECT_DENIED,
                "check the token's roles, and repeat the command",
            ),
            300..400 => (
                Code::KONNECT_FAILED,
                "correct KCTL_KONNECT_URL; no redirect is followed",
            ),
            400 | 409 => (Code::KONNECT_FAILED, "correct that, and repeat the command"),
            _ => (Code::KONNECT_FAILED, REPEAT),
        };
        Fault::new(code, message).hint(hint)
    }
}

/// How long to wait before the next try, after `retries` for this kind of failure. `None` to give
/// up.
fn choose_pause(answer: &Answer, retries: u32) -> Option<Duration> {
    let default = match answer.status.as_u16() {
        429 if retries < RATE_LIMIT_RETRIES => RATE_LIMIT_PAUSE,
        500.. if retries < OUTAGE_RETRIES => MIN_PAUSE,
        _ => return None,
    };
    let pause = answer.retry_after.unwrap_or(default).max(MIN_PAUSE);
    (pause <= MAX_PAUSE).then_some(pause)
}

/// `Retry-After` has seconds or a date. A date in the past means no pause.
fn parse_retry_after(text: &str, now: Timestamp) -> Option<Duration> {
    if let Ok(seconds) = text.parse() {
        return Duration::try_from_secs_f64(seconds).ok();
    }
    let date = DateTimeParser::new().parse_timestamp(text).ok()?;
    Some(Duration::try_from(date.duration_since(now)).unwrap_or_default())
}

/// Joins the reasons in an error's body as `: REASON: REASON`. It includes `details`, because only
/// those say what a "validation error" is about.
fn quote_reasons(body: &Value) -> String {
    let mut reasons = vec![&body["message"], &body["detail"]];
    for detail in body["details"].as_array().into_iter().flatten() {
        reasons.push(&detail["field"]);
        reasons.extend(detail["messages"].as_array().into_iter().flatten());
    }
    let texts = reasons.into_iter().filter_map(Value::as_str);
    texts.flat_map(|text| [": ", text]).collect()
}

fn unreachable(error: &reqwest::Error) -> Fault {
    let message = format!("cannot reach Konnect: {}", http::failure_reason(error));
    Fault::new(Code::KONNECT_FAILED, message).hint(REPEAT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retry_waits_as_long_as_konnect_asks_within_limits() {
        for (status, header, retries, seconds) in [
            (429, "7", 0, Some(7)),
            (429, "Thu, 01 Jan 1970 00:00:42 GMT", 0, Some(42)),
            (429, "soon", 0, Some(10)),
            (429, "0", 0, Some(1)),
            (429, "86400", 0, None),
            (429, "7", 10, None),
            (503, "7", 0, Some(7)),
            (401, "7", 0, None),
        ] {
            let answer = Answer {
                status: StatusCode::from_u16(status).unwrap(),
                retry_after: parse_retry_after(header, Timestamp::UNIX_EPOCH),
                body: Value::Null,
            };
            let expected = seconds.map(Duration::from_secs);
            assert_eq!(
                choose_pause(&answer, retries),
                expected,
                "{status} {header}"
            );
        }
    }
}
