//! Reads the pages of a development cluster's members, by default as its administrator.

use std::path::Path;
use std::time::Duration;

use kctl_net::connection::Io;
use kctl_net::network::{Dialer, Timeouts};
use kctl_stand_in::dev::access::load_admin_credentials;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};

use crate::cluster::Cluster;
use crate::wait::record_observation;

const TIMEOUTS: Timeouts = Timeouts {
    connect: Duration::from_secs(10),
    keepalive: Duration::from_secs(10),
};

/// Splits an HTTPS URL into its host and its path without the leading slash.
fn split_url(url: &str) -> (&str, &str) {
    url.strip_prefix("https://")
        .unwrap()
        .split_once('/')
        .unwrap()
}

/// Sends a request and returns the status with the rest of the answer. HTTP/1.0, so that the body
/// comes without framing.
pub async fn open(
    dialer: &Dialer,
    token: Option<&str>,
    method: &str,
    url: &str,
) -> Option<(u16, BufReader<Io>)> {
    let (host, path) = split_url(url);
    let mut io = dialer
        .open(&format!("https://{host}"), TIMEOUTS)
        .await
        .ok()?;
    let token = token
        .map(|token| format!("Authorization: Bearer {token}\r\n"))
        .unwrap_or_default();
    let request =
        format!("{method} /{path} HTTP/1.0\r\nHost: {host}\r\n{token}Content-Length: 0\r\n\r\n");
    io.write_all(request.as_bytes()).await.ok()?;

    let mut response = BufReader::new(io);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if response.read_line(&mut head).await.ok()? == 0 {
            return None;
        }
    }
    Some((head.split(' ').nth(1)?.parse().ok()?, response))
}

/// The status with which a member answers a request; 0 if it does not answer.
pub async fn status(dialer: &Dialer, token: Option<&str>, method: &str, url: &str) -> u16 {
    record_observation(
        open(dialer, token, method, url)
            .await
            .map_or(0, |(status, _)| status),
    )
}

/// Sends a request and returns the raw response. Each of `headers` must have its line end. The
/// request is a POST if `form` is not empty.
pub fn send_raw_request(dialer: &Dialer, url: &str, headers: &str, form: &str) -> String {
    let (host, path) = split_url(url);
    let method = if form.is_empty() { "GET" } else { "POST" };
    let length = form.len();
    let request = format!(
        "{method} /{path} HTTP/1.0\r\n\
         Host: {host}\r\n\
         {headers}Content-Type: application/x-www-form-urlencoded\r\n\
         Content-Length: {length}\r\n\r\n\
         {form}"
    );
    block_on(async {
        let mut io = dialer
            .open(&format!("https://{host}"), TIMEOUTS)
            .await
            .unwrap();
        io.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        // A response that ends without TLS's `close_notify` is complete too.
        let _ = io.read_to_string(&mut response).await;
        response
    })
}

/// Runs asynchronous work from a test that has no runtime.
pub fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(work)
}

pub fn read_admin_token(dir: &Path) -> String {
    std::fs::read_to_string(dir.join("admin-token")).unwrap()
}

impl Cluster {
    /// The status and body of a member's page; `None` if the member does not answer.
    pub fn page(&self, url: &str) -> Option<(u16, Value)> {
        self.request_as_admin("GET", url)
    }

    /// Calls the REST API with an empty message. The result is like that of [`Self::page`].
    pub fn post(&self, url: &str) -> Option<(u16, Value)> {
        self.request_as_admin("POST", url)
    }

    fn request_as_admin(&self, method: &str, url: &str) -> Option<(u16, Value)> {
        let (dialer, _) = load_admin_credentials(&self.dir).unwrap();
        block_on(async {
            let (status, mut response) =
                open(&dialer, Some(&read_admin_token(&self.dir)), method, url).await?;
            let mut text = String::new();
            // A response that ends without TLS's `close_notify` is complete too.
            let _ = response.read_to_string(&mut text).await;
            Some(record_observation((
                status,
                serde_json::from_str(&text).unwrap_or(Value::String(text)),
            )))
        })
    }

    /// A metric without labels of the member at this HTTP address.
    pub fn metric(&self, http: &str, name: &str) -> Option<u64> {
        let (_, metrics) = self.page(&format!("{http}/metrics"))?;
        metrics
            .as_str()?
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
    }
}

/// Calls `on_line` for every line that a member's page sends, until it returns false or the
/// connection ends.
pub fn follow_lines(
    dir: &Path,
    token: Option<&str>,
    url: &str,
    mut on_line: impl FnMut(&str) -> bool,
) {
    let (dialer, _) = load_admin_credentials(dir).unwrap();
    let token = token.map_or_else(|| read_admin_token(dir), str::to_owned);
    block_on(async {
        let Some((_, response)) = open(&dialer, Some(&token), "GET", url).await else {
            return;
        };
        let mut lines = response.lines();
        while let Ok(Some(line)) = lines.next_line().await {
            if !on_line(&line) {
                return;
            }
        }
    });
}
