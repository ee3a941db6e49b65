//! The memory that the master and the workers of the stand-in (kctl's imitation of Kong) share. The
//! Admin API and the Status API answer questions about health and pids from it.
//!
//! Kong keeps worker pids, build counters and the drain state in the `kong` dictionary. Every
//! initialisation flushes it before anything can fail. So a refused reload makes a node "not
//! ready", although it still serves requests.

mod counters;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::kong::raw;

// The memory is an array of atomic cells. These are the indices of its values.
const ROUTER_BUILDS: usize = 0;
const ITERATOR_BUILDS: usize = 1;
const DRAINING: usize = 2;
const LOCAL_WRITES: usize = 3;
const REQUESTS: usize = 4;
const ACTIVE_REQUESTS: usize = 5;
const FLUSHES: usize = 6;
/// The first of the cells with the workers' pids. A cell with 0 has no pid.
const PIDS: usize = 7;
/// Limits the workers of a node, because the memory has a fixed size.
pub const MAX_WORKERS: usize = 248;
/// The first of the cells that belong to [`counters`].
const COUNTERS: usize = PIDS + MAX_WORKERS;

/// The shared cells of one node.
#[derive(Debug, Clone, Copy)]
pub struct SharedMemory {
    cells: &'static [AtomicU64],
}

impl SharedMemory {
    /// Memory for a new master, shared with all of its forks.
    pub fn new() -> std::io::Result<Self> {
        Ok(Self {
            cells: raw::shared_cells(COUNTERS + counters::CELLS)?,
        })
    }

    fn get(self, cell: usize) -> u64 {
        self.cells[cell].load(Ordering::SeqCst)
    }

    fn add(self, cell: usize, amount: u64) {
        self.cells[cell].fetch_add(amount, Ordering::SeqCst);
    }

    /// Empties the `kong` dictionary: the build counters, the drain state and the pids.
    pub fn flush(self) {
        for cell in [ROUTER_BUILDS, ITERATOR_BUILDS, DRAINING]
            .into_iter()
            .chain(PIDS..PIDS + MAX_WORKERS)
        {
            self.cells[cell].store(0, Ordering::SeqCst);
        }
        self.add(FLUSHES, 1);
    }

    /// How often the dictionary was flushed. Workers notice a reload by it.
    pub fn flushes(self) -> u64 {
        self.get(FLUSHES)
    }

    /// Counts a build of the router. Readiness depends on this count.
    pub fn count_router_build(self) {
        self.add(ROUTER_BUILDS, 1);
    }

    /// Counts a build of the plugins iterator, Kong's table of the plugins that run for a request.
    pub fn count_iterator_build(self) {
        self.add(ITERATOR_BUILDS, 1);
    }

    /// Router and iterator builds since the last flush.
    pub fn builds(self) -> (u64, u64) {
        (self.get(ROUTER_BUILDS), self.get(ITERATOR_BUILDS))
    }

    /// Records a worker's pid.
    pub fn set_worker_pid(self, worker: usize, pid: u32) {
        if worker < MAX_WORKERS {
            self.cells[PIDS + worker].store(u64::from(pid), Ordering::SeqCst);
        }
    }

    /// The recorded pid of a worker.
    pub fn worker_pid(self, worker: usize) -> Option<u64> {
        if worker >= MAX_WORKERS {
            return None;
        }
        let pid = self.get(PIDS + worker);
        (pid != 0).then_some(pid)
    }

    /// Sets or ends draining.
    pub fn set_draining(self, draining: bool) {
        self.cells[DRAINING].store(u64::from(draining), Ordering::SeqCst);
    }

    /// Whether `kong drain` was called since the last flush.
    pub fn is_draining(self) -> bool {
        self.get(DRAINING) != 0
    }

    /// Tells all workers that entities were written through this node.
    pub fn notify_config_change(self) {
        self.add(LOCAL_WRITES, 1);
    }

    /// How often entities were written through this node.
    pub fn local_writes(self) -> u64 {
        self.get(LOCAL_WRITES)
    }

    /// Counts an answer by its labels, as the plugin `prometheus` does.
    pub fn count_response(self, labels: &str) {
        counters::add(&self.cells[COUNTERS..], labels);
    }

    /// Answers by their labels, since the master started.
    pub fn response_counts(self) -> BTreeMap<String, u64> {
        counters::all(&self.cells[COUNTERS..])
    }

    /// Counts a request, and counts it as active until [`Self::end_request`].
    pub fn begin_request(self) {
        self.add(ACTIVE_REQUESTS, 1);
        self.add(REQUESTS, 1);
    }

    /// Stops counting a request as active.
    pub fn end_request(self) {
        self.cells[ACTIVE_REQUESTS].fetch_sub(1, Ordering::SeqCst);
    }

    /// Requests so far and requests under way.
    pub fn requests(self) -> (u64, u64) {
        (self.get(REQUESTS), self.get(ACTIVE_REQUESTS))
    }
}
