//! Closes a gRPC connection whose peer has vanished, and keeps a connection that is only slow.
//!
//! Both ends send HTTP/2 pings, so a living peer is never silent for long. hyper would close the
//! connection if the answer to a ping is late. But on a slow link that buffers, a ping waits behind
//! megabytes of a transfer. So here every received byte is a sign of life, also a window update.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

use crate::connection::Io;

/// hyper's limit for the answer to a ping. It is long, so that [`close_when_silent`] decides.
pub const PING_TIMEOUT: Duration = Duration::from_mins(2);
/// Time limits of transfers assume this rate, a quarter of a megabit.
const MIN_BYTES_PER_SECOND: u64 = 32 << 10;

/// How long sending so many bytes may take on a slow link.
pub fn max_transfer_time(bytes: u64) -> Duration {
    Duration::from_secs(bytes / MIN_BYTES_PER_SECOND)
}

/// Makes the connection fail when it has received nothing for two to three ping intervals.
pub fn close_when_silent(io: Io, ping_interval: Duration) -> Io {
    Box::new(WatchedConnection {
        io,
        ping_interval,
        waiting_for: WaitingFor::Traffic,
        timer: Box::pin(tokio::time::sleep(ping_interval)),
    })
}

/// The stages of a silence. Any received byte returns to `Traffic`.
///
/// Each stage gets a full interval from the moment it begins. So a process that was suspended still
/// sends its ping, and gives the peer time to answer.
#[derive(PartialEq)]
enum WaitingFor {
    /// Bytes from the peer. After an interval without any, a ping is due.
    Traffic,
    /// Our own ping, which hyper may send late under load. Any write counts as that ping. If none
    /// comes, the ping has probably gone out earlier and is unanswered, so the connection fails.
    Ping,
    /// The answer to that ping. Without it, the connection fails.
    Answer,
}

struct WatchedConnection {
    io: Io,
    ping_interval: Duration,
    waiting_for: WaitingFor,
    timer: Pin<Box<Sleep>>,
}

impl WatchedConnection {
    fn start_interval(&mut self, waiting_for: WaitingFor) {
        self.waiting_for = waiting_for;
        self.timer
            .as_mut()
            .reset(Instant::now() + self.ping_interval);
    }

    fn watch_write(
        &mut self,
        cx: &mut Context<'_>,
        result: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if result.is_ready() && self.waiting_for == WaitingFor::Ping {
            self.start_interval(WaitingFor::Answer);
        }
        self.fail_if_silent(cx, result)
    }

    /// Passes on the result of a read or write, or fails it if it waits for a silent peer.
    fn fail_if_silent<T>(
        &mut self,
        cx: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if result.is_ready() {
            return result;
        }
        // Poll again after restarting the timer, so that it wakes this task.
        loop {
            ready!(self.timer.as_mut().poll(cx));
            match self.waiting_for {
                WaitingFor::Traffic => self.start_interval(WaitingFor::Ping),
                WaitingFor::Ping | WaitingFor::Answer => {
                    let error = io::Error::new(io::ErrorKind::TimedOut, "the peer is silent");
                    return Poll::Ready(Err(error));
                }
            }
        }
    }
}

impl AsyncRead for WatchedConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.io).poll_read(cx, buffer);
        if result.is_ready() {
            self.start_interval(WaitingFor::Traffic);
        }
        self.fail_if_silent(cx, result)
    }
}

/// Writes are watched too, because HTTP/2 stops reading while it cannot write its ping.
impl AsyncWrite for WatchedConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.io).poll_write(cx, bytes);
        self.watch_write(cx, result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.io).poll_write_vectored(cx, slices);
        self.watch_write(cx, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.io).poll_flush(cx);
        self.fail_if_silent(cx, result)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.io).poll_shutdown(cx);
        self.fail_if_silent(cx, result)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    const INTERVAL: Duration = Duration::from_secs(10);

    #[tokio::test(start_paused = true)]
    async fn a_connection_lasts_while_bytes_arrive_and_two_intervals_more() {
        let (near, mut far) = duplex(1);
        let mut watched = close_when_silent(Box::new(near), INTERVAL);
        for _ in 0..3 {
            let early_read = tokio::time::timeout(INTERVAL * 3 / 2, watched.read_u8()).await;
            assert!(early_read.is_err(), "{early_read:?}");
            far.write_u8(7).await.unwrap();
            assert_eq!(watched.read_u8().await.unwrap(), 7);
        }

        let silent_since = Instant::now();
        let error = watched.read_u8().await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(silent_since.elapsed().as_secs(), 2 * INTERVAL.as_secs());
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_to_a_silent_peer_with_full_buffers_fails() {
        let (near, _far) = duplex(1);
        let mut watched = close_when_silent(Box::new(near), INTERVAL);
        let error = watched.write_all(b"too much").await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_ping_gets_a_whole_interval_for_its_answer_and_later_writes_get_none() {
        let (near, _far) = duplex(2);
        let mut watched = close_when_silent(Box::new(near), INTERVAL);
        let silent_since = Instant::now();
        for seconds in [19, 5] {
            let pause = Duration::from_secs(seconds);
            let early_read = tokio::time::timeout(pause, watched.read_u8()).await;
            assert!(early_read.is_err(), "{early_read:?}");
            watched.write_u8(7).await.unwrap();
        }

        watched.read_u8().await.unwrap_err();
        assert_eq!(silent_since.elapsed().as_secs(), 19 + INTERVAL.as_secs());
    }
}
