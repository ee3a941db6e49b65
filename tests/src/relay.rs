//! A network connection that a test can cut.

use std::io;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;

/// Passes TCP connections on to another address.
#[derive(Debug)]
pub struct Relay {
    pub address: SocketAddr,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    is_cut: bool,
    open_streams: Vec<TcpStream>,
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Relay {
    /// Starts a relay to `target` on an unused port.
    ///
    /// # Errors
    /// Those of binding a port on loopback.
    pub fn start(target: &str) -> io::Result<Self> {
        let listener = TcpListener::bind(("127.0.0.1", 0))?;
        let address = listener.local_addr()?;
        let state = Arc::<Mutex<State>>::default();
        let target = target.to_owned();
        let shared = Arc::clone(&state);
        // Ends with the test's process.
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                // A client whose connection ends at once tries again.
                let _ = forward(client, &target, &shared);
            }
        });
        Ok(Self { address, state })
    }

    /// Closes all open connections, and from now on each new one as soon as it arrives.
    pub fn disconnect(&self) {
        let mut state = lock(&self.state);
        state.is_cut = true;
        for stream in state.open_streams.drain(..) {
            // It may have ended already.
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    /// Forwards new connections again.
    pub fn reconnect(&self) {
        lock(&self.state).is_cut = false;
    }
}

/// Connects a client to `target`, with one copying thread for each direction.
fn forward(client: TcpStream, target: &str, state: &Mutex<State>) -> io::Result<()> {
    let mut state = lock(state);
    if state.is_cut {
        return Ok(());
    }
    let server = TcpStream::connect(target)?;
    for (from, to) in [(&client, &server), (&server, &client)] {
        state.open_streams.push(from.try_clone()?);
        let mut from = from.try_clone()?;
        let mut to = to.try_clone()?;
        thread::spawn(move || {
            let _ = io::copy(&mut from, &mut to);
            let _ = to.shutdown(Shutdown::Both);
        });
    }
    Ok(())
}
