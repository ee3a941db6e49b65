//! Where `kctl cluster init` and `kctl node init` put the configuration files of the daemons.

pub const MEMBER_CONFIG: &str = "/etc/kctl/member.toml";

pub const AGENT_CONFIG: &str = "/etc/kctl/agent.toml";
