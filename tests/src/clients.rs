//! Sends background traffic to the proxies of a development cluster, and records server errors.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::cluster::get;
use crate::kong_nodes::str_field;

const REQUEST_INTERVAL: Duration = Duration::from_millis(30);

/// Sends about thirty requests a second for `/r` to each node, until it is dropped.
#[derive(Debug)]
pub struct Clients {
    should_stop: Arc<AtomicBool>,
    error_times: Arc<Mutex<Vec<Instant>>>,
    /// One counter for each node.
    request_counts: Vec<Arc<AtomicU64>>,
    threads: Vec<JoinHandle<()>>,
}

impl Clients {
    pub fn start(nodes: &[Value]) -> Self {
        Self::start_with(nodes, |url| get(url).ok().map(|(status, _)| status))
    }

    /// `send` makes one request for a URL with a query, and returns its status.
    pub fn start_with(nodes: &[Value], send: fn(&str) -> Option<u16>) -> Self {
        let should_stop = Arc::new(AtomicBool::new(false));
        let error_times: Arc<Mutex<Vec<Instant>>> = Arc::default();
        let mut request_counts = Vec::new();
        let mut threads = Vec::new();

        for node in nodes {
            let count = Arc::new(AtomicU64::new(0));
            request_counts.push(Arc::clone(&count));
            // Tests check that kctl never prints this key.
            let url = format!("{}/r?key=opensesame", str_field(node, "proxy"));
            let should_stop = Arc::clone(&should_stop);
            let error_times = Arc::clone(&error_times);
            threads.push(thread::spawn(move || {
                while !should_stop.load(Ordering::Relaxed) {
                    if send(&url) == Some(500) {
                        error_times.lock().unwrap().push(Instant::now());
                    }
                    count.fetch_add(1, Ordering::Relaxed);
                    thread::sleep(REQUEST_INTERVAL);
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

    /// When answers with status 500 arrived since the last call, oldest first.
    pub fn take_errors(&self) -> Vec<Instant> {
        std::mem::take(&mut self.error_times.lock().unwrap())
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}
