//! The thread that copies the Raft log's journal into sled.
//!
//! The journal's file has two halves. When one is full, this thread writes its changes to sled,
//! while new records go to the other. A single thread handles all halves, because each new thread
//! would allocate all of its memory again.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;

use super::super::disk::{Disk as _, DiskWrite, SledDisk};

pub(super) struct Checkpointer {
    /// `None` once no more halves will follow.
    halves: Option<Sender<Vec<DiskWrite>>>,
    outcomes: Receiver<io::Result<()>>,
    /// A half was sent, and its outcome has not been received yet.
    is_busy: bool,
    thread: Option<JoinHandle<()>>,
}

fn thread_ended_error() -> io::Error {
    io::Error::other("the thread that copies the journal into the store has ended")
}

impl Checkpointer {
    /// # Errors
    /// If the system cannot create a thread.
    pub fn start(sled: Arc<SledDisk>) -> io::Result<Self> {
        let (halves, work) = channel::<Vec<DiskWrite>>();
        let (done, outcomes) = channel();
        let thread = std::thread::Builder::new()
            .name("raft-journal".into())
            .spawn(move || {
                for changes in work {
                    if done.send(sled.write(changes)).is_err() {
                        break;
                    }
                }
            })?;
        Ok(Self {
            halves: Some(halves),
            outcomes,
            is_busy: false,
            thread: Some(thread),
        })
    }

    /// Starts writing a half to sled while new records go to the other one. The previous half must
    /// be finished.
    ///
    /// # Errors
    /// If the thread has ended.
    pub fn begin(&mut self, changes: Vec<DiskWrite>) -> io::Result<()> {
        self.halves
            .as_ref()
            .ok_or_else(thread_ended_error)?
            .send(changes)
            .map_err(|_| thread_ended_error())?;
        self.is_busy = true;
        Ok(())
    }

    /// Waits until sled has stored the half that was started.
    ///
    /// # Errors
    /// The reason why sled could not store it; reported once.
    pub fn wait_until_idle(&mut self) -> io::Result<()> {
        let was_busy = std::mem::replace(&mut self.is_busy, false);
        if !was_busy {
            return Ok(());
        }
        self.outcomes
            .recv()
            .unwrap_or_else(|_| Err(thread_ended_error()))
    }
}

impl Drop for Checkpointer {
    fn drop(&mut self) {
        // No data is at risk, because the journal has everything that sled lacks. But the store
        // cannot be opened again until the thread has released it.
        if let Err(error) = self.wait_until_idle() {
            tracing::error!(
                %error,
                "cannot write the journal to sled; its records stay in the journal"
            );
        }

        // Closing the channel ends the thread's loop.
        self.halves = None;
        if self
            .thread
            .take()
            .is_some_and(|thread| thread.join().is_err())
        {
            tracing::error!("the thread of the journal panicked");
        }
    }
}
