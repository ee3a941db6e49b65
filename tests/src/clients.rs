//! Traffic for the proxies of a development cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use serde_json::Value;

use crate::cluster::get;
use crate::shapes::text;

/// Sends about thirty requests a second for `/r` to each node, until it is dropped.
#[derive(Debug)]
pub struct Clients {
    over: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Clients {
    pub fn of(nodes: &[Value]) -> Self {
        let over = Arc::new(AtomicBool::new(false));
        let ask = |node: &Value| {
            let (url, over) = (format!("{}/r?key=opensesame", text(node, "proxy")), Arc::clone(&over));
            thread::spawn(move || {
                while !over.load(Ordering::Relaxed) {
                    // The status does not matter, because the node counts it.
                    let _answer = get(&url);
                    thread::sleep(Duration::from_millis(30));
                }
            })
        };
        let threads = nodes.iter().map(ask).collect();
        Self { over, threads }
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
