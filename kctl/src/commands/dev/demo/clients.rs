//! The demo's traffic: one client for each node, which counts the answers that it gets.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use kctl_client::CommandOutcome;
use kctl_protocol::plural;
use kctl_stand_in::dev::health;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// With 20 requests a second, kctl soon has enough answers for a verdict.
const SHORTEST_PAUSE: Duration = Duration::from_millis(50);
/// Limits all clients together to 100 requests a second, because the nodes share one machine.
const PAUSE_PER_CLIENT: Duration = Duration::from_millis(10);
/// A slow answer on a busy machine must not count as a lost request.
const REQUEST_TIMEOUT: Duration = Duration::from_mins(1);

/// The HTTP status of an answer, or `None` if the request got no answer.
type Status = Option<u16>;

pub(super) struct Clients {
    tasks: JoinSet<Vec<Status>>,
    stop: CancellationToken,
}

impl Clients {
    pub fn start(urls: Vec<String>) -> CommandOutcome<Self> {
        let http = health::http_client()?;
        let pause = SHORTEST_PAUSE.max(PAUSE_PER_CLIENT * urls.len() as u32);
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        for url in urls {
            tasks.spawn(send_requests(http.clone(), url, pause, stop.clone()));
        }
        Ok(Self { tasks, stop })
    }

    /// Waits for the open requests, and returns all answers since the start.
    pub async fn stop(self) -> Answers {
        self.stop.cancel();
        Answers(self.tasks.join_all().await.concat())
    }
}

async fn send_requests(
    http: reqwest::Client,
    url: String,
    pause: Duration,
    stop: CancellationToken,
) -> Vec<Status> {
    let mut statuses = Vec::new();
    while !stop.is_cancelled() {
        statuses.push(fetch_status(&http, &url).await);
        tokio::time::sleep(pause).await;
    }
    statuses
}

async fn fetch_status(http: &reqwest::Client, url: &str) -> Status {
    let response = http.get(url).timeout(REQUEST_TIMEOUT).send().await.ok()?;
    let status = response.status().as_u16();
    // An answer that breaks off is no answer.
    response.bytes().await.ok()?;
    Some(status)
}

pub(super) struct Answers(Vec<Status>);

impl fmt::Display for Answers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut counts = BTreeMap::<Status, usize>::new();
        for status in &self.0 {
            *counts.entry(*status).or_default() += 1;
        }
        let shares: Vec<_> = counts
            .into_iter()
            .map(|(status, count)| match status {
                Some(status) => format!("{count} got HTTP {status}"),
                None => format!("{count} got no answer"),
            })
            .collect();
        let requests = plural::count(self.0.len(), "request");
        write!(f, "Clients sent {requests}: {}.", shares.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_and_lost_requests_are_counted() {
        assert_eq!(
            Answers(vec![Some(200), Some(500), None, Some(200)]).to_string(),
            "Clients sent 4 requests: 1 got no answer, 2 got HTTP 200, 1 got HTTP 500."
        );
    }
}
