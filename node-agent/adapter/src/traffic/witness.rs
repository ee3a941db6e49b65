//! Asks the system whether a silent access log should have lines; see [`super::silence`].

use procfs::net::TcpState;
use procfs::process::Process;

use super::responses::AccessLog;
use super::silence::{Clients, Witness};

pub(super) struct System<'a> {
    pub master: i32,
    pub log: Option<&'a AccessLog>,
}

impl Witness for System<'_> {
    fn list_clients(&self) -> Clients {
        let mut clients = Clients::default();
        // The master's tables are those of Kong's network namespace.
        let (Some(log), Ok(master)) = (self.log, Process::new(self.master)) else {
            return clients;
        };
        let ports = &log.chosen.proxy_ports;
        for socket in [master.tcp(), master.tcp6()]
            .into_iter()
            .flatten()
            .flatten()
        {
            let local = socket.local_address;
            let remote = socket.remote_address;
            // Only the end that closes first stays in the table. That may be a local client's.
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
}
