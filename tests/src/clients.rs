//! Sends background traffic to the proxies of a development cluster, and records server errors.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::dev_node::DevNode;
use crate::until;

const REQUEST_INTERVAL: Duration = Duration::from_millis(30);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends requests to each node until it is dropped: by default about thirty a second, for `/r`.
#[derive(Debug)]
pub struct Clients {
    should_stop: Arc<AtomicBool>,
    error_times: Arc<Mutex<Vec<Instant>>>,
    /// One counter for each node.
    request_counts: Vec<Arc<AtomicU64>>,
    threads: Vec<JoinHandle<()>>,
}

impl Clients {
    pub fn start(nodes: &[DevNode]) -> Self {
        Self::start_with(nodes, |url| send_bare_request(url, ""))
    }

    /// `send` makes one request for a URL with a query, and returns its status.
    pub fn start_with(nodes: &[DevNode], send: fn(&str) -> Option<u16>) -> Self {
        // Tests check that kctl never prints this key.
        Self::spawn(nodes, "/r?key=opensesame", REQUEST_INTERVAL, send)
    }

    /// Sends up to `per_second` requests for a path and query, one after the other.
    pub fn start_at_rate(nodes: &[DevNode], target: &str, per_second: u32) -> Self {
        Self::spawn(nodes, target, Duration::from_secs(1) / per_second, |url| {
            send_bare_request(url, "")
        })
    }

    /// Sends requests for a path with further header lines, each of which ends with CRLF.
    pub fn start_with_headers(nodes: &[DevNode], target: &str, headers: &str) -> Self {
        let headers = headers.to_owned();
        Self::spawn(nodes, target, REQUEST_INTERVAL, move |url| {
            send_bare_request(url, &headers)
        })
    }

    fn spawn(
        nodes: &[DevNode],
        target: &str,
        interval: Duration,
        send: impl Fn(&str) -> Option<u16> + Clone + Send + 'static,
    ) -> Self {
        let should_stop = Arc::new(AtomicBool::new(false));
        let error_times: Arc<Mutex<Vec<Instant>>> = Arc::default();
        let mut request_counts = Vec::new();
        let mut threads = Vec::new();

        for node in nodes {
            let count = Arc::new(AtomicU64::new(0));
            request_counts.push(Arc::clone(&count));
            let url = format!("{}{target}", node.proxy);
            let should_stop = Arc::clone(&should_stop);
            let error_times = Arc::clone(&error_times);
            let send = send.clone();
            threads.push(thread::spawn(move || {
                while !should_stop.load(Ordering::Relaxed) {
                    let sent_at = Instant::now();
                    if send(&url) == Some(500) {
                        error_times.lock().unwrap().push(Instant::now());
                    }
                    count.fetch_add(1, Ordering::Relaxed);
                    thread::sleep(interval.saturating_sub(sent_at.elapsed()));
                }
            }));
        }

        Self {
            should_stop,
            error_times,
            request_counts,
            threads,
        }
    }

    /// The smallest number of requests that any node has received.
    pub fn fewest_requests(&self) -> u64 {
        self.request_counts
            .iter()
            .map(|count| count.load(Ordering::Relaxed))
            .min()
            .unwrap_or_default()
    }

    /// Waits until each node has received `count` further requests.
    pub fn wait_for_more_requests(&self, count: u64) {
        let goal = self.fewest_requests() + count;
        until("more requests", || {
            (self.fewest_requests() >= goal).then_some(())
        });
    }

    /// When answers with status 500 arrived since the last call, oldest first.
    pub fn take_errors(&self) -> Vec<Instant> {
        std::mem::take(&mut self.error_times.lock().unwrap())
    }
}

/// Costs far less processor time than a request through an HTTP client.
pub(crate) fn send_bare_request(url: &str, headers: &str) -> Option<u16> {
    let (address, path) = url.strip_prefix("http://")?.split_once('/')?;
    let mut stream = TcpStream::connect(address).ok()?;
    stream.set_read_timeout(Some(ANSWER_TIMEOUT)).ok()?;
    let request =
        format!("GET /{path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n{headers}\r\n");
    stream.write_all(request.as_bytes()).ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).ok()?;
    answer.split(' ').nth(1)?.parse().ok()
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}
