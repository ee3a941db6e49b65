//! The thread that writes Raft's log and vote to disk, in the order of the requests.
//!
//! It combines all queued requests into one durable write, then runs their callbacks. New requests
//! queue up during the fsync and form the next group. A failed write ends the process: after a
//! failed fsync the content of the disk is unknown, and a retry would only hide that.

use std::sync::Arc;
use std::time::Duration;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use openraft::storage::IOFlushed;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;

use crate::disk::{Disk, DiskWrite};
use crate::types::TypeConfig;

/// Most requests that are taken from the queue at once. Also the number of changes at which a group
/// is written although nobody waits for it.
const MAX_GROUP_SIZE: usize = 1_024;
/// `EX_SOFTWARE` of sysexits.h.
const EXIT_WRITE_FAILED: i32 = 70;

/// Whom the writer tells that a write is on disk.
pub(super) enum WriteWaiter {
    /// openraft's callback for appended entries.
    Flushed(IOFlushed<TypeConfig>),
    /// A task that awaits the write.
    Answer(oneshot::Sender<()>),
    /// The write may wait for a later one.
    Nobody,
}

/// Changes to write, and the caller that waits for them.
pub(super) type Request = (Vec<DiskWrite>, WriteWaiter);

/// Starts the writer, and returns its queue.
pub(super) fn start(disk: Arc<dyn Disk>) -> Result<UnboundedSender<Request>, Fault> {
    let (writer, queue) = unbounded_channel();
    if let Some(latency) = disk.simulated_latency() {
        tokio::spawn(write_task(disk, queue, latency));
    } else {
        std::thread::Builder::new()
            .name("raft-log".into())
            .spawn(move || write_loop(&*disk, queue))
            .map_err(|e| Fault::new(Code::INTERNAL, format!("cannot start the log writer: {e}")))?;
    }
    Ok(writer)
}

fn write_loop(disk: &dyn Disk, mut queue: UnboundedReceiver<Request>) {
    let mut group = WriteGroup::default();
    while let Some(first) = queue.blocking_recv() {
        group.gather(first, &mut queue);
        if group.is_due() {
            group.write(disk);
        }
    }
}

/// Like [`write_loop`], for simulations.
async fn write_task(disk: Arc<dyn Disk>, mut queue: UnboundedReceiver<Request>, latency: Duration) {
    let mut group = WriteGroup::default();
    while let Some(first) = queue.recv().await {
        group.gather(first, &mut queue);
        if group.is_due() {
            tokio::time::sleep(latency).await;
            group.write(&*disk);
        }
    }
}

/// The changes of one durable write.
#[derive(Default)]
struct WriteGroup {
    changes: Vec<DiskWrite>,
    waiting: Vec<WriteWaiter>,
}

impl WriteGroup {
    /// Adds a request, and those that are queued behind it.
    fn gather(&mut self, (first, waiter): Request, queue: &mut UnboundedReceiver<Request>) {
        self.changes.extend(first);
        self.waiting.push(waiter);
        while self.waiting.len() < MAX_GROUP_SIZE
            && let Ok((more, waiter)) = queue.try_recv()
        {
            self.changes.extend(more);
            self.waiting.push(waiter);
        }
        // Until here, `waiting` has counted all requests. `is_due` needs only the real waiters.
        self.waiting
            .retain(|waiter| !matches!(waiter, WriteWaiter::Nobody));
    }

    /// Whether to write now. Changes without a waiting caller are batched with the next durable
    /// write, because a separate sync would delay that one.
    fn is_due(&self) -> bool {
        !self.waiting.is_empty() || self.changes.len() >= MAX_GROUP_SIZE
    }

    fn write(&mut self, disk: &dyn Disk) {
        if let Err(error) = disk.write(std::mem::take(&mut self.changes)) {
            tracing::error!(
                %error,
                "{}: cannot write the log; this member ends because the content of its disk is \
                 unknown",
                Code::STORE_WRITE_FAILED
            );
            std::process::exit(EXIT_WRITE_FAILED);
        }
        for waiter in self.waiting.drain(..) {
            match waiter {
                WriteWaiter::Flushed(callback) => callback.io_completed(Ok(())),
                // The receiver may have been dropped with its task.
                WriteWaiter::Answer(tx) => drop(tx.send(())),
                WriteWaiter::Nobody => {}
            }
        }
    }
}
