//! Waits until the workers of a reloaded Kong get each other's events.
//!
//! From Kong 3.0, one worker is the event broker, which passes events on through a socket in the
//! prefix. In a reload, new workers often connect to the old broker first, which drops their
//! events. If Kong gets a configuration then, it reports the new one, but its workers may keep
//! serving the old one.
//!
//! All workers and nginx's privileged agent connect to the broker. They have left the old one once
//! the new workers hold one accepted connection for each of them.

use std::collections::BTreeSet;
use std::time::Duration;

use kctl_protocol::runtime::Poller;
use procfs::net::{UnixNetEntry, UnixState};
use procfs::process::{FDTarget, Process};

use super::{ProcessTree, children, ticks_now, ticks_per_second, title};

/// Kong 3.8 moved the socket and shortened its name.
const SOCKETS: [&str; 2] = ["worker_events.sock", "sockets/we"];
const PRIVILEGED_AGENT_TITLE: &str = "nginx: privileged agent process";
/// A worker of this age has left the old broker. That usually takes two seconds after its start.
const SETTLED_AFTER_SECONDS: u64 = 5;
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Returns once every client has reached the new broker, or the newest worker is old enough.
pub async fn wait_until_connected(tree: &ProcessTree) {
    let Some(last_start) = tree.serving().map(|worker| worker.started).max() else {
        return;
    };
    let settled_at = last_start + SETTLED_AFTER_SECONDS * ticks_per_second();
    Poller::every(POLL_INTERVAL)
        .until(|| ticks_now() >= settled_at || !is_any_client_missing(tree))
        .await;
}

/// Whether Kong has a broker, and the serving workers have not accepted all of its clients.
fn is_any_client_missing(tree: &ProcessTree) -> bool {
    // If the master has ended, there is nothing to wait for.
    let Ok(master) = Process::new(tree.master.pid) else {
        return false;
    };
    let sockets = list_broker_sockets(&master);
    if sockets.is_empty() {
        return false;
    }

    let Some(masters_sockets) = list_sockets(tree.master.pid) else {
        // Nothing can be seen, so wait for the full time.
        return true;
    };
    // The sockets may all be those of other Kongs. A master holds its own broker's listener.
    let has_broker = sockets
        .iter()
        .any(|socket| masters_sockets.contains(&socket.inode));
    has_broker && count_accepted(tree, &sockets) < count_clients(tree, &master)
}

/// The listeners of the brokers of all Kongs on this machine, and the connections that they have
/// accepted. A client's end of a connection has no path.
fn list_broker_sockets(master: &Process) -> Vec<UnixNetEntry> {
    let mut sockets = master.unix().unwrap_or_default();
    sockets.retain(|socket| {
        socket
            .path
            .as_ref()
            .is_some_and(|path| SOCKETS.iter().any(|name| path.ends_with(name)))
    });
    sockets
}

/// How many of the connections among `broker_sockets` belong to a serving worker.
fn count_accepted(tree: &ProcessTree, broker_sockets: &[UnixNetEntry]) -> usize {
    let workers_sockets: BTreeSet<_> = tree
        .serving()
        .filter_map(|worker| list_sockets(worker.pid))
        .flatten()
        .collect();
    broker_sockets
        .iter()
        .filter(|socket| socket.state == UnixState::CONNECTED)
        .filter(|socket| workers_sockets.contains(&socket.inode))
        .count()
}

fn count_clients(tree: &ProcessTree, master: &Process) -> usize {
    let has_privileged_agent = children(master)
        .iter()
        .any(|child| title(child).starts_with(PRIVILEGED_AGENT_TITLE));
    tree.serving().count() + usize::from(has_privileged_agent)
}

/// The inodes of a process's sockets; `None` if the agent may not see them.
fn list_sockets(pid: i32) -> Option<Vec<u64>> {
    let descriptors = Process::new(pid).ok()?.fd().ok()?;
    let inodes = descriptors.filter_map(|descriptor| match descriptor.ok()?.target {
        FDTarget::Socket(inode) => Some(inode),
        _ => None,
    });
    // Every process of nginx has sockets. Root without CAP_SYS_PTRACE sees none of another user.
    Some(Vec::from_iter(inodes)).filter(|inodes| !inodes.is_empty())
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::{UnixListener, UnixStream};

    use kctl_host::rights::Rights;

    use super::*;
    use crate::process::{ProcessId, Worker};

    /// This process plays the master and the broker.
    fn own_tree() -> ProcessTree {
        let id = ProcessId {
            pid: std::process::id().cast_signed(),
            started: 0,
        };
        ProcessTree {
            master: id,
            rights: Rights::own(),
            stopped: false,
            workers: vec![Worker {
                id,
                draining: false,
            }],
            starting: 0,
        }
    }

    #[test]
    fn a_client_is_missing_until_a_serving_worker_has_accepted_it() {
        let prefix = tempfile::tempdir().unwrap();
        let path = prefix.path().join("worker_events.sock");
        // A master always has sockets to its workers.
        let _channel = UnixStream::pair().unwrap();
        assert!(!is_any_client_missing(&own_tree()), "Kong 2 has no broker");

        let listener = UnixListener::bind(&path).unwrap();
        let _client = UnixStream::connect(&path).unwrap();
        assert!(is_any_client_missing(&own_tree()));

        let _accepted = listener.accept().unwrap();
        assert!(!is_any_client_missing(&own_tree()));
    }
}
