//! Receives the signals that nginx's master acts on. Process 1 of a container gets only signals
//! with a handler. SIGCHLD is received too, so that a waiting loop wakes up when a child ends.

use futures_util::future::select_all;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};

const STOP_SIGNALS: [Signal; 3] = [Signal::QUIT, Signal::TERM, Signal::INT];
const OTHER_SIGNALS: [Signal; 5] = [
    Signal::HUP,
    Signal::USR1,
    Signal::USR2,
    Signal::WINCH,
    Signal::CHILD,
];

#[derive(Debug)]
pub struct Signals {
    /// Each handled signal, with the stream on which it arrives.
    streams: Vec<(Signal, unix::Signal)>,
}

impl Signals {
    /// Installs the handlers.
    ///
    /// # Errors
    /// `INTERNAL`.
    pub fn listen() -> Result<Self, Fault> {
        let mut streams = Vec::new();
        for signal in STOP_SIGNALS.into_iter().chain(OTHER_SIGNALS) {
            let stream = unix::signal(SignalKind::from_raw(signal.as_raw())).map_err(|error| {
                let message = format!("cannot install a signal handler: {error}");
                Fault::new(Code::INTERNAL, message)
            })?;
            streams.push((signal, stream));
        }
        Ok(Self { streams })
    }

    /// The next signal. Cancel-safe.
    pub async fn next(&mut self) -> Signal {
        let streams = self.streams.iter_mut();
        let arrivals = streams.map(|(_, stream)| Box::pin(stream.recv()));
        let (_, index, _) = select_all(arrivals).await;
        let (signal, _) = self.streams[index];
        signal
    }

    /// The next signal that asks to stop; drops all others.
    pub async fn next_stop(&mut self) -> Signal {
        loop {
            let signal = self.next().await;
            if is_stop(signal) {
                return signal;
            }
        }
    }
}

pub fn is_stop(signal: Signal) -> bool {
    STOP_SIGNALS.contains(&signal)
}
