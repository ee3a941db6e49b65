//! The paths and texts of the files that `kctl cluster init` and `kctl node init` write: systemd
//! units, member.toml and agent.toml.
#![deny(clippy::disallowed_methods)]

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use kctl_client::paths::{AGENT_CONFIG, MEMBER_CONFIG};
use kctl_doctor::discovery::DiscoveredKong;
use kctl_node_agent::config::default_state_dir;
use kctl_node_agent::relocation;
use kctl_protocol::name::{GroupName, NodeId};
use toml_edit::{Array, Value};

use crate::address::HostAddress;

const DATA_DIR: &str = "/var/lib/kctl-control-plane";
/// Where the archive puts the executable; the units in `deploy/systemd` name it.
pub const LOCAL_BIN: &str = "/usr/local/bin";
/// The members' system user.
pub const USER: &str = "kctl";
/// The drop-in that makes Kong's unit wait for the boot gate.
pub const GATE_DROP_IN: &str = include_str!("../../../deploy/systemd/kong.service.d/kctl.conf");

/// One of kctl's systemd units.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Service {
    Member,
    Agent,
    /// The boot gate, which corrects a node's plugins before Kong starts.
    Gate,
}

impl Service {
    pub fn unit(self) -> &'static str {
        match self {
            Self::Member => "kctl-control-plane.service",
            Self::Agent => "kctl-node-agent.service",
            Self::Gate => "kctl-node-sync.service",
        }
    }

    /// The name of the link to kctl that it runs.
    pub fn program(self) -> &'static str {
        match self {
            Self::Member => kctl_control_plane::DAEMON.name,
            Self::Agent | Self::Gate => kctl_node_agent::DAEMON.name,
        }
    }

    pub fn arguments(self) -> &'static [&'static str] {
        match self {
            Self::Member => &["--config", MEMBER_CONFIG],
            Self::Agent => &["--config", AGENT_CONFIG],
            Self::Gate => &["sync", "--once", "--config", AGENT_CONFIG],
        }
    }

    pub fn command_line(self, bin: &Path) -> String {
        format!(
            "{} {}",
            bin.join(self.program()).display(),
            self.arguments().join(" ")
        )
    }

    /// Where it logs without systemd.
    pub fn log_file(self) -> PathBuf {
        format!("/var/log/{}.log", self.program()).into()
    }

    pub fn unit_text(self, bin: &Path) -> String {
        let text = match self {
            Self::Member => include_str!("../../../deploy/systemd/kctl-control-plane.service"),
            Self::Agent => include_str!("../../../deploy/systemd/kctl-node-agent.service"),
            Self::Gate => include_str!("../../../deploy/systemd/kctl-node-sync.service"),
        };
        text.replace(LOCAL_BIN, &bin.to_string_lossy())
    }
}

pub fn unit_path(unit: &str) -> PathBuf {
    Path::new("/etc/systemd/system").join(unit)
}

pub fn drop_in_path(unit: &str) -> PathBuf {
    unit_path(&format!("{unit}.d")).join("kctl.conf")
}

/// The text of member.toml. `join` lists the members to ask; it is `None` for the first member.
pub fn member_config(
    id: u64,
    host: &HostAddress,
    listen: IpAddr,
    port: u16,
    join: Option<&[String]>,
) -> String {
    let ports = [("grpc", port), ("http", port + 1), ("raft", port + 2)];
    let listeners = ports
        .map(|(key, port)| format!("{key} = \"{}\"\n", SocketAddr::new(listen, port)))
        .concat();
    let urls = ports
        .map(|(key, port)| format!("{key} = \"{}\"\n", host.url(port)))
        .concat();
    let join = join
        .map(|urls| format!("join = {}\n", urls.iter().collect::<Array>()))
        .unwrap_or_default();

    format!(
        "# Written by `kctl cluster init`, which keeps your changes. \
         Restart the member after a change.\n\
         id = {id}\ndata_dir = \"{DATA_DIR}\"\n\
         {join}\n[listen]\n{listeners}\n\
         [members.{id}]\n{urls}"
    )
}

/// How a node is known to its cluster.
#[derive(Clone, Copy, Debug)]
pub enum NodeKind<'a> {
    Permanent(&'a NodeId),
    /// A clone of the machine has another host name and joins by itself, so the file keeps the
    /// token.
    Ephemeral {
        token: &'a str,
    },
}

/// The text of agent.toml. `local_lua_dir` has the plugins of `--local` that the agent takes over.
pub fn agent_config(
    kind: NodeKind<'_>,
    group: &GroupName,
    kong: &DiscoveredKong,
    local_lua_dir: Option<&PathBuf>,
) -> String {
    let identity = match kind {
        NodeKind::Permanent(node) => format!("node = \"{node}\"\n"),
        NodeKind::Ephemeral { token } => {
            format!("ephemeral = true\njoin_token = {}\n", Value::from(token))
        }
    };

    let mut directories = String::new();
    if let Some(local) = local_lua_dir {
        match relocation::choose_safe_lua_dir(local, &default_state_dir()) {
            // The directory is not safe for an agent that runs as root, so the plugins move.
            Some(safe_dir) => {
                directories += &path_setting("lua_dir", &safe_dir);
                directories += &path_setting("former_lua_dir", local);
            }
            None => directories += &path_setting("lua_dir", local),
        }
    }

    let mut kong_paths = path_setting("bin", &kong.bin);
    kong_paths += &path_setting("conf", &kong.conf);
    kong_paths += &path_setting("prefix", &kong.prefix);
    if let Some(nginx_conf) = &kong.nginx_conf {
        kong_paths += &path_setting("nginx_conf", nginx_conf);
    }

    format!(
        "# Written by `kctl node init`, which keeps your changes. \
         Restart the agent after a change.\n\
         {identity}group = \"{group}\"\n\
         {}\n[kong]\n{}",
        directories, kong_paths
    )
}

fn path_setting(key: &str, path: &Path) -> String {
    format!("{key} = {}\n", Value::from(&*path.to_string_lossy()))
}
