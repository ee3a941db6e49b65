//! A relay for unencrypted HTTP/2 that buffers like a tunnel or a sidecar. It can slow its
//! connections down, or cancel their streams at a given byte.
//!
//! It wraps any connection, so the tests of Raft also use it on real sockets.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kctl_net::connection::Io;
use tokio::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader, BufWriter, duplex,
    split,
};
use tokio::time::sleep;

/// More than HTTP/2's flow control lets a sender have under way.
const BUFFER_BYTES: usize = 8 << 20;
/// Lets the receiver act on a fragment, and then on its cancellation.
const CUT_PAUSE: Duration = Duration::from_millis(30);

// From RFC 9113.
const PREFACE_BYTES: usize = 24;
const DATA_FRAME: u8 = 0;
const RESET_FRAME: u8 = 3;
const CANCEL_CODE: u32 = 8;

#[derive(Clone, Copy, Debug, Default)]
pub enum Condition {
    #[default]
    Healthy,
    /// Limits each direction of each connection.
    Slow { bytes_per_second: u32 },
    /// Cancels every stream that exceeds this size, and then closes its connection.
    Cutting { after_bytes: usize },
}

#[derive(Debug, Default)]
pub struct LinkState {
    pub condition: Condition,
    /// The content of all streams so far.
    pub carried_bytes: usize,
    pub cut_streams: usize,
}

/// Cheap to clone; all clones share one state.
#[derive(Clone, Debug, Default)]
pub struct Link(Arc<Mutex<LinkState>>);

impl Link {
    pub fn state(&self) -> MutexGuard<'_, LinkState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Puts the relay in front of a connection to a server, and returns the client's end.
    pub fn relay(&self, server: Io) -> Io {
        let (client_end, relay_end) = duplex(BUFFER_BYTES);
        tokio::spawn(self.clone().run(Box::new(relay_end), server));
        Box::new(client_end)
    }

    async fn run(self, mut client: Io, mut server: Io) -> io::Result<()> {
        let mut preface = [0; PREFACE_BYTES];
        client.read_exact(&mut preface).await?;
        server.write_all(&preface).await?;

        let (from_client, to_client) = split(client);
        let (from_server, to_server) = split(server);
        tokio::select! {
            biased;
            ended = self.forward(from_client, to_server) => ended,
            ended = self.forward(from_server, to_client) => ended,
        }
    }

    /// Forwards frames in one direction, until the connection ends or a stream is cut.
    async fn forward(
        &self,
        from: impl AsyncRead + Unpin,
        to: impl AsyncWrite + Unpin,
    ) -> io::Result<()> {
        let mut from = BufReader::new(from);
        let mut to = BufWriter::new(to);
        let mut bytes_by_stream = BTreeMap::<u32, usize>::new();
        loop {
            let mut frame = Frame::read(&mut from).await?;
            if frame.kind == DATA_FRAME {
                let size = frame.payload.len();
                let sent = bytes_by_stream.entry(frame.stream).or_default();
                let condition = self.state().condition;
                match condition {
                    Condition::Slow { bytes_per_second } => {
                        to.flush().await?;
                        sleep(Duration::from_secs(size as u64) / bytes_per_second).await;
                    }
                    Condition::Cutting { after_bytes } if *sent + size > after_bytes => {
                        frame.payload.truncate(after_bytes.saturating_sub(*sent));
                        self.state().cut_streams += 1;
                        return cancel_after(frame, &mut to).await;
                    }
                    Condition::Healthy | Condition::Cutting { .. } => {}
                }
                *sent += size;
                self.state().carried_bytes += size;
            }
            frame.write(&mut to).await?;
            // Frames that arrived together stay one message of the simulated network.
            if from.buffer().is_empty() {
                to.flush().await?;
            }
        }
    }
}

async fn cancel_after(mut fragment: Frame, to: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    // The flags may mark the end of the stream.
    fragment.flags = 0;
    let reset = Frame {
        kind: RESET_FRAME,
        flags: 0,
        stream: fragment.stream,
        payload: CANCEL_CODE.to_be_bytes().to_vec(),
    };
    for frame in [fragment, reset] {
        frame.write(to).await?;
        to.flush().await?;
        sleep(CUT_PAUSE).await;
    }
    Ok(())
}

struct Frame {
    kind: u8,
    flags: u8,
    stream: u32,
    payload: Vec<u8>,
}

impl Frame {
    async fn read(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        // The length has three bytes.
        let mut length = [0; 4];
        from.read_exact(&mut length[1..]).await?;
        let mut frame = Self {
            kind: from.read_u8().await?,
            flags: from.read_u8().await?,
            stream: from.read_u32().await?,
            payload: vec![0; u32::from_be_bytes(length) as usize],
        };
        from.read_exact(&mut frame.payload).await?;
        Ok(frame)
    }

    async fn write(&self, to: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let length = (self.payload.len() as u32).to_be_bytes();
        to.write_all(&length[1..]).await?;
        to.write_all(&[self.kind, self.flags]).await?;
        to.write_u32(self.stream).await?;
        to.write_all(&self.payload).await
    }
}
