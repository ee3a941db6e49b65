//! Notices the exits of kctl's plugin servers, which run the plugins that are not written in Lua.

use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::process::{self, plugin_servers};
use kctl_kong::servers::ReleaseServer;
use kctl_protocol::time::Timestamp;

#[derive(Debug, Default)]
pub(super) struct ServerExits {
    servers: Vec<WatchedServer>,
}

#[derive(Debug)]
struct WatchedServer {
    server: ReleaseServer,
    /// Its number of exits at the last sample; `None` before its first.
    exit_count: Option<u64>,
}

impl ServerExits {
    /// Watches the servers in `prepared`, the settings that `kong prepare` last wrote. Those
    /// already watched keep their count of exits.
    pub fn watch(&mut self, prepared: &KongEnv) {
        self.servers = plugin_servers::of(prepared)
            .into_iter()
            .filter_map(|server| server.managed_server())
            .map(|server| {
                let previous = self.servers.iter().find(|watched| watched.server == server);
                let exit_count = previous.and_then(|watched| watched.exit_count);
                WatchedServer { server, exit_count }
            })
            .collect();
    }

    /// The servers that have exited since the last sample. Several exits of one count as one.
    pub fn read_new(&mut self, prepared: &KongEnv) -> Vec<ReleaseServer> {
        // When the settings were written, but no later than now: the clock may have been set back.
        // The conversion to ticks since boot and back applies that limit.
        let prepared_at = process::time_of(process::ticks_of(prepared.modified));
        let recent_since = Timestamp::steady().minus_ms(plugin_servers::RECENT_MS);

        let mut new_exits = Vec::new();
        for WatchedServer { server, exit_count } in &mut self.servers {
            let exits = server.exits();
            let is_new = match *exit_count {
                Some(previous_count) => exits.count > previous_count,
                // The server has no earlier count. Its exit is new if it is recent, and happened
                // under the current settings.
                None => exits.at >= recent_since && exits.at >= prepared_at,
            };
            *exit_count = Some(exits.count);
            if is_new {
                new_exits.push(server.clone());
            }
        }
        new_exits
    }
}
