//! The event stream: sends the current state first, then every change, and ends with the member.

use std::sync::Arc;
use std::time::Duration;

use kctl_protocol::proto::v1::StatusView;

use crate::fixture::{Server, node, view};

/// Fails a test that would otherwise hang.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Parses a stream of server-sent events.
struct EventReader {
    response: reqwest::Response,
    /// Received text that is not parsed yet.
    buffer: String,
}

#[derive(Debug)]
struct Event {
    event: String,
    data: String,
}

/// The value of a field of one event. A value with several lines repeats the field's name.
fn parse_field(block: &str, name: &str) -> String {
    block
        .lines()
        .filter_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
        .map(|value| value.trim_prefix(' '))
        .collect::<Vec<_>>()
        .join("\n")
}

impl EventReader {
    async fn open(server: &Server) -> Self {
        Self::open_path(server, "/events").await
    }

    async fn open_path(server: &Server, path: &str) -> Self {
        let response = server.get(path).await;
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        Self {
            response,
            buffer: String::new(),
        }
    }

    /// The next event, or none when the stream ended.
    async fn next(&mut self) -> Option<Event> {
        loop {
            if let Some((block, rest)) = self.buffer.split_once("\n\n") {
                let received = Event {
                    event: parse_field(block, "event"),
                    data: parse_field(block, "data"),
                };
                self.buffer = rest.to_owned();
                return Some(received);
            }
            let chunk = tokio::time::timeout(TIMEOUT, self.response.chunk())
                .await
                .expect("an event in time");
            self.buffer
                .push_str(std::str::from_utf8(&chunk.ok()??).unwrap());
        }
    }

    async fn next_status(&mut self) -> StatusView {
        loop {
            let received = self.next().await.expect("the stream goes on");
            if received.event == "status" {
                return serde_json::from_str(&received.data).unwrap();
            }
        }
    }
}

#[tokio::test]
async fn a_stream_starts_with_the_current_state() {
    let server = Server::start(view()).await;
    let mut reader = EventReader::open(&server).await;
    let status = reader.next().await.unwrap();
    assert_eq!(status.event, "status");
    assert_eq!(status.data, server.text("/api/v1/status").await);
    let fragment = reader.next().await.unwrap();
    assert_eq!(fragment.event, "fragment");
    assert!(
        server.text("/").await.contains(fragment.data.trim_end()),
        "the page holds the same fragment"
    );
}

#[tokio::test]
async fn a_change_is_sent_as_status_and_as_fragment() {
    let server = Server::start(view()).await;
    let mut reader = EventReader::open(&server).await;
    assert_eq!(reader.next_status().await, view());
    let mut changed = view();
    changed.nodes[1] = node("kong-b2", "Live", "healthy");
    server.views.send_replace(Arc::new(changed.clone()));
    assert_eq!(reader.next_status().await, changed);
    let fragment = reader.next().await.unwrap();
    assert_eq!(fragment.event, "fragment");
    assert!(!fragment.data.contains("Suspect"));
}

#[tokio::test]
async fn rapid_changes_are_merged_and_the_newest_is_sent() {
    let server = Server::start(view()).await;
    let mut reader = EventReader::open(&server).await;
    reader.next_status().await;
    let last = 5_000;
    for generation in 1..=last {
        let mut changed = view();
        changed.nodes[0].observed_generation = generation;
        server.views.send_replace(Arc::new(changed));
    }
    let mut received = 0;
    while reader.next_status().await.nodes[0].observed_generation != last {
        received += 1;
    }
    assert!(
        received < 1_000,
        "{received} of {last} states were sent one by one"
    );
}

#[tokio::test]
async fn every_reader_gets_every_change() {
    let server = Server::start(view()).await;
    let mut readers = Vec::new();
    for _ in 0..8 {
        readers.push(EventReader::open(&server).await);
    }

    // Each reader must reach the empty view, or its read times out.
    server.views.send_replace(Arc::default());
    for reader in &mut readers {
        while reader.next_status().await != StatusView::default() {}
    }
}

#[tokio::test]
async fn a_stream_ends_when_the_member_shuts_down() {
    let server = Server::start(view()).await;
    let mut reader = EventReader::open(&server).await;
    reader.next_status().await;
    server.shutdown.cancel();
    // A stream that stayed open would never let this loop end.
    while reader.next().await.is_some() {}
}

#[tokio::test]
async fn a_page_streams_its_own_part_with_its_filters() {
    let server = Server::start(view()).await;
    let mut reader = EventReader::open_path(&server, "/nodes?state=Lost&live").await;
    let first = reader.next().await.unwrap();
    assert_eq!(first.event, "fragment");
    assert!(
        server
            .text("/nodes?state=Lost")
            .await
            .contains(first.data.trim_end())
    );
    assert!(first.data.contains("kong-c3"));
    assert!(!first.data.contains("kong-b2"));

    // A node that becomes lost passes the filter, and appears in a later fragment.
    let mut changed = view();
    changed.nodes[1] = node("kong-b2", "Lost", "unreachable");
    server.views.send_replace(Arc::new(changed));
    while !reader.next().await.unwrap().data.contains("kong-b2") {}
}
