//! Lists the connections to Kong's proxy, which tell whether an empty access log should have lines.

use kctl_reconcile::traffic::responses::silent_log::ProxyClients;
use procfs::net::TcpState;
use procfs::process::Process;

/// The clients of the `ports` on which nginx's `master` listens.
pub(super) fn list_clients(master: i32, ports: &[u16]) -> ProxyClients {
    let mut clients = ProxyClients::default();
    // The master's tables are those of Kong's network namespace.
    let Ok(master) = Process::new(master) else {
        return clients;
    };
    let readable_tables = [master.tcp(), master.tcp6()].into_iter().flatten();
    for socket in readable_tables.flatten() {
        let local = socket.local_address;
        let remote = socket.remote_address;
        // Of a closed connection, only the end that closed first stays in the table. If the client
        // is on this machine, that may be its end, which has the proxy's port as the remote one.
        let client = if ports.contains(&local.port()) {
            remote
        } else if ports.contains(&remote.port()) && remote.ip() == local.ip() {
            local
        } else {
            continue;
        };
        match socket.state {
            TcpState::Listen => {}
            TcpState::Established => clients.is_any_open = true,
            _ => {
                clients.closed.insert(client);
            }
        }
    }
    clients
}
