//! Receives the signals that nginx's master acts on. Process 1 of a container gets only signals with a handler.

use futures_util::future::select_all;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};

const STOPS: [Signal; 3] = [Signal::QUIT, Signal::TERM, Signal::INT];
const OTHERS: [Signal; 5] = [
    Signal::HUP,
    Signal::USR1,
    Signal::USR2,
    Signal::WINCH,
    Signal::CHILD,
];

#[derive(Debug)]
pub struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// # Errors
    /// `INTERNAL`.
    pub fn listen() -> Result<Self, Fault> {
        let listen =
            |signal: Signal| Ok((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        let all: std::io::Result<_> = STOPS.into_iter().chain(OTHERS).map(listen).collect();
        all.map(Self).map_err(|e| {
            Fault::new(
                Code::INTERNAL,
                format!("cannot install a signal handler: {e}"),
            )
        })
    }

    /// The next signal. Cancel-safe.
    pub async fn next(&mut self) -> Signal {
        let (_, at, _) =
            select_all(self.0.iter_mut().map(|(_, stream)| Box::pin(stream.recv()))).await;
        self.0[at].0
    }

    /// The next signal that asks to stop; drops all others.
    pub async fn stop(&mut self) -> Signal {
        loop {
            let signal = self.next().await;
            if is_stop(signal) {
                return signal;
            }
        }
    }
}

pub fn is_stop(signal: Signal) -> bool {
    STOPS.contains(&signal)
}
