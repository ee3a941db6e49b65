//! Receives the signals that nginx's master acts on. Process 1 of a container gets only signals
//! with a handler.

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

/// Each handled signal, with the stream on which it arrives.
#[derive(Debug)]
pub struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Installs the handlers.
    ///
    /// # Errors
    /// `INTERNAL`.
    pub fn listen() -> Result<Self, Fault> {
        let listen =
            |signal: Signal| Ok((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        let streams: std::io::Result<_> = STOP_SIGNALS
            .into_iter()
            .chain(OTHER_SIGNALS)
            .map(listen)
            .collect();
        streams.map(Self).map_err(|e| {
            Fault::new(
                Code::INTERNAL,
                format!("cannot install a signal handler: {e}"),
            )
        })
    }

    /// The next signal. Cancel-safe.
    pub async fn next(&mut self) -> Signal {
        let arrivals = self.0.iter_mut().map(|(_, stream)| Box::pin(stream.recv()));
        let (_, index, _) = select_all(arrivals).await;
        let (signal, _) = self.0[index];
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
