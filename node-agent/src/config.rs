//! The agent's configuration file (TOML): its keys, their defaults and their validation.
//! `deploy/agent.example.toml` is an example.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kctl_kong::admin_api::AdminCredentials;
use kctl_kong::config::{Apply, KongConfig};
use kctl_kong::environment::Variables;
use kctl_kong::installation::locate;
use kctl_net::endpoint;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{GroupName, NodeId, PluginName};
use kctl_protocol::signature;
use kctl_reconcile::gateway::Preflight;
use kctl_reconcile::reconcile::AgentPolicy;
use serde::{Deserialize, Deserializer};

use crate::hooks::Hooks;
use crate::relocation;

/// The default of [`KongSection::reload_interval_ms`].
const RELOAD_INTERVAL_MS: u64 = 1000;
/// How much of its hash replaces a host name that is no valid node id.
const HOST_HASH_BYTES: usize = 6;

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeAgentConfig {
    #[serde(default = "host_name")]
    pub node: NodeId,
    #[serde(default = "default_group")]
    pub group: GroupName,
    /// gRPC URLs of the control plane's members, in any order. A join token names them too.
    #[serde(default)]
    pub control_plane: Vec<String>,
    /// Lets this node join an encrypted cluster; made by `kctl node token create`.
    /// `KCTL_JOIN_TOKEN` wins over it.
    pub join_token: Option<String>,
    #[serde(default)]
    pub tls: AgentTlsFiles,
    /// Permits addresses off loopback without encryption.
    #[serde(default)]
    pub insecure: bool,
    /// The agent's durable state; never shared between agents.
    #[serde(default = "default_state_dir")]
    pub state_dir: PathBuf,
    /// The directory for plugin files; Kong's workers must be able to read it.
    #[serde(default = "default_lua_dir")]
    pub lua_dir: PathBuf,
    /// The former `lua_dir`, whose releases the agent copies once. [`Self::load`] sets it if it
    /// replaces the configured directory.
    pub former_lua_dir: Option<PathBuf>,
    /// What to do when others change kctl's files or directives.
    #[serde(default)]
    pub drift: DriftPolicy,
    #[serde(default)]
    pub kong: KongSection,
    /// Public keys of minisign. If there are any, the agent uses only plugins that one of them
    /// signed, whatever the control plane asks for.
    #[serde(default)]
    pub signed_by: BTreeSet<String>,
    /// Commands that take the node out of its load balancer and bring it back.
    pub hooks: Option<Hooks>,
    /// The node comes and goes without a person: a container, or a machine of an autoscaling group.
    #[serde(default)]
    pub ephemeral: bool,
    /// How long an ephemeral node may be silent until the cluster forgets it.
    #[serde(
        default = "default_forget_after",
        deserialize_with = "deserialize_duration"
    )]
    pub forget_after: Duration,
    /// Set inside `kctl node-agent run`, the first process of a container, which starts Kong
    /// itself.
    #[serde(skip)]
    pub is_supervised: bool,
    /// Set for a command with `--local` that only reads. Its agent finishes what earlier commands
    /// began, but repairs no drift.
    #[serde(skip)]
    pub is_passive: bool,
    /// Set for any command with `--local`, which runs a control plane and this agent in its own
    /// process.
    #[serde(skip)]
    pub ends_with_command: bool,
}

/// PEM files with this node's certificate, in place of one that the cluster issues.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AgentTlsFiles {
    /// The authority of the members' certificates.
    pub ca_file: Option<PathBuf>,
    /// The certificate, with the common name `node/ID`, followed by those up to the root.
    pub cert_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DriftPolicy {
    /// Repair the change and report it.
    #[default]
    Heal,
    /// Only report the change.
    Report,
}

/// Where Kong is and how to drive it. Missing paths are detected; see [`locate`].
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct KongSection {
    pub bin: Option<PathBuf>,
    /// The file the running Kong was started with.
    pub conf: Option<PathBuf>,
    pub prefix: Option<PathBuf>,
    /// The template that Kong is started with (`--nginx-conf`); by default the one in its unit or
    /// command line.
    pub nginx_conf: Option<PathBuf>,
    /// A file with the `Kong-Admin-Token` of a user who may read and write plugins, if the Admin
    /// API requires one.
    pub admin_token_file: Option<PathBuf>,
    /// A client certificate and its key, if the Admin or the Status API requires one.
    pub admin_cert_file: Option<PathBuf>,
    pub admin_key_file: Option<PathBuf>,
    /// The LuaRocks executable for the method luarocks; by default the one in `PATH`.
    pub luarocks: Option<PathBuf>,
    /// How thoroughly a change is tested in a temporary Kong first.
    pub preflight: Preflight,
    pub apply: Apply,
    /// Shortest time between two reloads. Restoring the previous configuration does not wait.
    pub reload_interval_ms: Option<u64>,
    /// How many sets of old workers may still run when a reload adds another. Each uses its own
    /// memory.
    pub max_old_generations: Option<usize>,
    /// Variables for the servers of plugins in Go, by plugin. They also get the variables that
    /// nginx's `env` directive names.
    pub server_env: BTreeMap<PluginName, Variables>,
}

fn host_name() -> NodeId {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    node_id(host.trim())
}

/// The host's name if it is a valid node id, else an id made from its hash.
fn node_id(host: &str) -> NodeId {
    NodeId::parse(host).unwrap_or_else(|_| {
        let Digest(bytes) = Digest::of(host.as_bytes());
        let hash = hex::encode(&bytes[..HOST_HASH_BYTES]);
        format!("host-{hash}").parse().expect("a valid name")
    })
}

fn default_forget_after() -> Duration {
    Duration::from_mins(5)
}

fn deserialize_duration<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    parse_duration(&String::deserialize(from)?).map_err(serde::de::Error::custom)
}

/// Reads `250ms`, `30s`, `5m` or `1h`.
///
/// # Errors
/// A sentence for people.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let parsed = text
        .parse::<jiff::SignedDuration>()
        .ok()
        .and_then(|signed| signed.try_into().ok());
    parsed.ok_or_else(|| format!("{text:?} is not a duration such as 30s"))
}

fn invalid(message: String) -> Fault {
    Fault::new(Code::CONFIG_INVALID, message).hint("see deploy/agent.example.toml")
}

fn default_group() -> GroupName {
    "default".parse().expect("a valid name")
}

pub fn default_state_dir() -> PathBuf {
    "/var/lib/kctl-node-agent".into()
}

pub fn default_lua_dir() -> PathBuf {
    "/opt/kctl".into()
}

impl NodeAgentConfig {
    /// Reads the file. If the agent is root and other users can change `lua_dir`, chooses a safe
    /// directory in its place; see [`relocation`].
    ///
    /// # Errors
    /// `CONFIG_INVALID`, `INSECURE_ADDRESS`, `ADDRESS_INVALID`.
    pub fn load(path: &Path) -> Result<Self, Fault> {
        let text = kctl_net::file::read_settings(path)
            .map_err(|e| invalid(format!("cannot read {}: {e}", path.display())))?;
        let mut config = Self::parse(&text, path)?;
        if let Some(safe) = relocation::choose_safe_lua_dir(&config.lua_dir, &config.state_dir) {
            config.former_lua_dir = Some(std::mem::replace(&mut config.lua_dir, safe));
        }
        Ok(config)
    }

    /// Parses and validates a configuration. Errors name `origin` as its file.
    ///
    /// # Errors
    /// As [`Self::load`].
    pub fn parse(text: &str, origin: &Path) -> Result<Self, Fault> {
        let mut config: Self =
            toml::from_str(text).map_err(|e| invalid(format!("{}: {e}", origin.display())))?;

        if config.tls.cert_file.is_some() != config.tls.key_file.is_some() {
            return Err(invalid(
                "[tls] needs both cert_file and key_file, or none of them".into(),
            ));
        }
        for url in &config.control_plane {
            endpoint::check_dial(url, config.insecure)?;
        }

        let kong = &config.kong;
        if kong.admin_cert_file.is_some() != kong.admin_key_file.is_some() {
            return Err(invalid(
                "[kong] needs both admin_cert_file and admin_key_file, or none of them".into(),
            ));
        }

        config.ensure_paths_are_absolute()?;

        config.signed_by = config
            .signed_by
            .iter()
            .map(|key| signature::parse_public_key(key))
            .collect::<Result<_, _>>()?;
        if let Some(problem) = config.hooks.as_ref().and_then(Hooks::find_problem) {
            return Err(invalid(problem));
        }
        Ok(config)
    }

    fn ensure_paths_are_absolute(&self) -> Result<(), Fault> {
        let kong = &self.kong;
        let required = [&self.state_dir, &self.lua_dir];
        let optional = [
            &kong.conf,
            &kong.prefix,
            &kong.nginx_conf,
            &kong.luarocks,
            &self.former_lua_dir,
            &kong.admin_token_file,
            &kong.admin_cert_file,
            &kong.admin_key_file,
        ];
        for path in required.into_iter().chain(optional.into_iter().flatten()) {
            if !path.is_absolute() {
                return Err(invalid(format!(
                    "{} is not an absolute path",
                    path.display()
                )));
            }
        }
        Ok(())
    }

    /// The directories that the agent and Kong write to.
    pub fn written_directories(&self) -> Vec<PathBuf> {
        let mut directories = vec![self.state_dir.clone(), self.lua_dir.clone()];
        // The prefix is left out if Kong cannot be located.
        directories.extend(self.kong().map(|kong| kong.prefix));
        directories
    }

    /// The settings that the reconciler needs.
    pub fn policy(&self) -> AgentPolicy {
        AgentPolicy {
            reload_interval_ms: self.kong.reload_interval_ms.unwrap_or(RELOAD_INTERVAL_MS),
            heal: self.drift == DriftPolicy::Heal,
            drains: self.hooks.is_some(),
            is_passive: self.is_passive,
            ends_with_command: self.ends_with_command,
            max_old_sets: self
                .kong
                .max_old_generations
                .unwrap_or(AgentPolicy::default().max_old_sets),
        }
    }

    /// Where Kong is: the configured paths, and detected ones for the rest.
    ///
    /// # Errors
    /// `KONG_NOT_LOCATED`.
    pub fn kong(&self) -> Result<KongConfig, Fault> {
        let section = self.kong.clone();
        Ok(KongConfig {
            bin: section.bin.map_or_else(locate::bin, Ok)?,
            conf: section.conf.unwrap_or_else(locate::conf),
            prefix: section.prefix.map_or_else(locate::prefix, Ok)?,
            nginx_conf: section.nginx_conf,
            state_dir: self.state_dir.clone(),
            lua_dir: self.lua_dir.clone(),
            former_lua_dir: self.former_lua_dir.clone(),
            starts_kong: self.is_supervised,
            preflight: section.preflight,
            apply: section.apply,
            credentials: AdminCredentials::new(
                section.admin_token_file,
                section.admin_cert_file,
                section.admin_key_file,
            ),
            server_env: section.server_env,
        })
    }
}
