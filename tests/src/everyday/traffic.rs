//! The clients of the everyday gateway: schedules of requests, and a thread that sends them.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{iter, thread};

use super::{KEYS, ROUTES_PER_SERVICE, WRONG_KEY, format_path};
use crate::clients::send_bare_request;
use crate::random::SeededRng;
use crate::{DevNode, until};

const SEED: u64 = 1;
const REQUESTS_PER_WRONG_KEY: u64 = 25;
/// The weight of the busiest route. The n-th route has an n-th of it.
const TOP_WEIGHT: usize = 1_000;
const FRACTION_STEPS: u64 = 1 << 32;

#[derive(Debug)]
pub struct Request {
    /// The time since the previous request was due.
    pub gap: Duration,
    pub node: DevNode,
    pub path: String,
    pub key: &'static str,
}

/// An answer whose status is not that of a healthy gateway.
#[derive(Debug)]
pub struct WrongAnswer {
    pub node: String,
    pub status: u16,
    pub at: Instant,
}

/// Returns the status, or `None` without an answer.
pub fn send(node: &DevNode, path: &str, key: &str) -> Option<u16> {
    send_bare_request(
        &format!("{}{path}", node.proxy),
        &format!("apikey: {key}\r\n"),
    )
}

/// Sends requests in the background until it is dropped.
#[derive(Debug)]
pub struct Traffic {
    _keep_running: mpsc::Sender<()>,
    tally: Arc<Mutex<Tally>>,
}

#[derive(Debug, Default)]
struct Tally {
    answers: usize,
    wrong_answers: Vec<WrongAnswer>,
}

impl Traffic {
    /// Sends `per_second` requests in all, at random times to random nodes. The routes have very
    /// unequal shares, and a few keys are wrong. Every run has the same schedule.
    pub fn start_random(nodes: Vec<DevNode>, services: &[&str], per_second: f64) -> Self {
        let mut weighted_paths = Vec::new();
        for rank in 0..services.len() * ROUTES_PER_SERVICE {
            let path = format_path(services[rank % services.len()], rank / services.len());
            weighted_paths.extend(iter::repeat_n(path, TOP_WEIGHT / (rank + 1)));
        }

        let mut rng = SeededRng(SEED);
        Self::start(iter::repeat_with(move || {
            let fraction = rng.below(FRACTION_STEPS) as f64 / FRACTION_STEPS as f64;
            // The gaps between independent clients have an exponential distribution.
            let seconds = (1.0 - fraction).recip().ln() / per_second;
            Request {
                gap: Duration::from_secs_f64(seconds),
                node: rng.pick(&nodes).clone(),
                path: rng.pick(&weighted_paths).clone(),
                key: match rng.below(REQUESTS_PER_WRONG_KEY) {
                    0 => WRONG_KEY,
                    _ => KEYS[rng.below(KEYS.len() as u64) as usize],
                },
            }
        }))
    }

    pub fn start(schedule: impl Iterator<Item = Request> + Send + 'static) -> Self {
        let (keep_running, stopped) = mpsc::channel();
        let tally: Arc<Mutex<Tally>> = Arc::default();
        let traffic = Self {
            _keep_running: keep_running,
            tally: Arc::clone(&tally),
        };
        thread::spawn(move || {
            let mut due_at = Instant::now();
            for request in schedule {
                due_at += request.gap;
                let pause = due_at.saturating_duration_since(Instant::now());
                if stopped.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
                    break;
                }
                // A node that reloads answers late, and must not delay the other requests.
                let tally = Arc::clone(&tally);
                thread::spawn(move || send_and_count(request, &tally));
            }
        });
        traffic
    }

    /// Waits for `count` further answers from all nodes together.
    pub fn wait_for_more_answers(&self, count: usize) {
        let count_answers = || self.tally.lock().unwrap().answers;
        let goal = count_answers() + count;
        until("more answers", || (count_answers() >= goal).then_some(()));
    }

    /// The wrong answers since the last call, oldest first.
    pub fn take_wrong_answers(&self) -> Vec<WrongAnswer> {
        std::mem::take(&mut self.tally.lock().unwrap().wrong_answers)
    }
}

fn send_and_count(request: Request, tally: &Mutex<Tally>) {
    let Some(status) = send(&request.node, &request.path, request.key) else {
        return;
    };
    let expected = if request.key == WRONG_KEY { 401 } else { 200 };
    let mut tally = tally.lock().unwrap();
    tally.answers += 1;
    if status != expected {
        tally.wrong_answers.push(WrongAnswer {
            node: request.node.id,
            status,
            at: Instant::now(),
        });
    }
}
