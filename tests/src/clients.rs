//! Traffic for the proxies of a development cluster.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::cluster::get;
use crate::shapes::text;

/// Sends about thirty requests a second for `/r` to each node, until it is dropped.
#[derive(Debug)]
pub struct Clients {
    over: Arc<AtomicBool>,
    errors: Arc<Mutex<Vec<Instant>>>,
    /// Of each node.
    requests: Vec<Arc<AtomicU64>>,
    threads: Vec<JoinHandle<()>>,
}

impl Clients {
    pub fn of(nodes: &[Value]) -> Self {
        Self::sending(nodes, |url| get(url).ok().map(|(status, _)| status))
    }

    /// `send` makes one request for a URL with a query, and returns its status.
    pub fn sending(nodes: &[Value], send: fn(&str) -> Option<u16>) -> Self {
        let over = Arc::new(AtomicBool::new(false));
        let errors: Arc<Mutex<Vec<Instant>>> = Arc::default();
        let requests: Vec<Arc<AtomicU64>> = nodes.iter().map(|_| Arc::default()).collect();
        let ask = |(node, requests): (&Value, Arc<AtomicU64>)| {
            let url = format!("{}/r?key=opensesame", text(node, "proxy"));
            let over = Arc::clone(&over);
            let errors = Arc::clone(&errors);
            thread::spawn(move || {
                while !over.load(Ordering::Relaxed) {
                    if send(&url) == Some(500) {
                        errors.lock().unwrap().push(Instant::now());
                    }
                    requests.fetch_add(1, Ordering::Relaxed);
                    thread::sleep(Duration::from_millis(30));
                }
            })
        };
        let threads = nodes.iter().zip(requests.clone()).map(ask).collect();
        Self {
            over,
            errors,
            requests,
            threads,
        }
    }

    /// How many requests every node has had at least.
    pub fn fewest_requests(&self) -> u64 {
        self.requests
            .iter()
            .map(|requests| requests.load(Ordering::Relaxed))
            .min()
            .unwrap_or_default()
    }

    /// When answers with status 500 arrived since the last call, oldest first.
    pub fn take_errors(&self) -> Vec<Instant> {
        std::mem::take(&mut self.errors.lock().unwrap())
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.over.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ended = thread.join();
        }
    }
}
