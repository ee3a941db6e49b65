//! Decides the agent's configuration for `kctl node init`: generates agent.toml for a new node, or
//! checks that the existing file agrees with the command line.

use std::fs;
use std::path::{Path, PathBuf};

use kctl_client::CommandOutcome;
use kctl_client::paths::AGENT_CONFIG;
use kctl_doctor::discovery::{self, DiscoveredKong};
use kctl_node_agent::config::{KongSection, NodeAgentConfig};
use kctl_node_agent::ledger::Ledger;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_setup::files::{self, NodeKind};
use kctl_setup::plan::AgentConfig;
use toml_edit::{DocumentMut, value};

use super::conflict_error;
use super::takeover::LocalPlugins;
use crate::cli::NodeInitArgs;

pub struct NodeSettings {
    pub config: NodeAgentConfig,
    /// Whether agent.toml has to be written, and its text.
    pub file: AgentConfig,
    pub kong: DiscoveredKong,
}

/// What the command line says about the node; `None` where it says nothing.
pub struct NodeOptions {
    name: Option<NodeId>,
    group: Option<GroupName>,
    /// The node joins and leaves without approval, and keeps the join token in its agent.toml.
    ephemeral: bool,
    kong: KongSection,
}

/// The name under which the cluster has accepted this machine before, which the node must keep.
/// There is one if an earlier run failed half-way, or if agent.toml was deleted.
fn find_accepted_name(state_dir: &Path) -> Option<NodeId> {
    let state = Ledger::peek(state_dir).ok()?;
    // Only an accepted node gets a spec, its desired state.
    if state.spec.is_some() {
        state.node
    } else {
        None
    }
}

impl NodeOptions {
    pub fn of(args: &NodeInitArgs) -> CommandOutcome<Self> {
        let invalid = |fault: Fault| fault.hint("correct --name or --group");
        let absolute = |path: &Option<PathBuf>| path.as_ref().map(std::path::absolute).transpose();
        Ok(Self {
            name: args
                .name
                .as_deref()
                .map(NodeId::parse)
                .transpose()
                .map_err(invalid)?,
            group: args
                .group
                .as_deref()
                .map(GroupName::parse)
                .transpose()
                .map_err(invalid)?,
            ephemeral: args.ephemeral,
            kong: KongSection {
                bin: absolute(&args.kong)?,
                conf: absolute(&args.conf)?,
                prefix: absolute(&args.prefix)?,
                nginx_conf: absolute(&args.nginx_conf)?,
                ..KongSection::default()
            },
        })
    }

    pub async fn generate_config(&self, token: &str) -> CommandOutcome<NodeSettings> {
        let parse = |text: &str| NodeAgentConfig::parse(text, Path::new(AGENT_CONFIG));
        let empty_file = "";
        let defaults = parse(empty_file)?;
        let kong = discovery::find_kong(&self.kong).await?;

        let group = self.group.as_ref().unwrap_or(&defaults.group).clone();
        let name = self.choose_name(defaults)?;
        let kind = if self.ephemeral {
            NodeKind::Ephemeral { token }
        } else {
            NodeKind::Permanent(&name)
        };
        // Set if `kctl … --local` has installed plugins on this Kong, without a cluster.
        let local_lua_dir = LocalPlugins::find(&kong.conf)?.map(|local| local.directory.lua());
        if self.ephemeral && local_lua_dir.is_some() {
            let message = "this Kong has plugins from --local, \
                and an ephemeral node drops all that its group lacks";
            let hint =
                "leave --ephemeral out, or remove them first: kctl plugin remove NAME --local";
            return Err(Fault::new(Code::ALREADY_SET_UP, message).hint(hint).into());
        }
        let text = files::agent_config(kind, &group, &kong, local_lua_dir.as_ref());
        Ok(NodeSettings {
            config: parse(&text)?,
            file: AgentConfig::Missing(text),
            kong,
        })
    }

    /// Fails if `--name` differs from the name under which the cluster knows this machine.
    fn choose_name(&self, defaults: NodeAgentConfig) -> Result<NodeId, Fault> {
        let Some(accepted_name) = find_accepted_name(&defaults.state_dir) else {
            return Ok(self.name.clone().unwrap_or(defaults.node));
        };
        if self
            .name
            .as_ref()
            .is_some_and(|name| *name != accepted_name)
        {
            let message = format!(
                "{} has the state of node {accepted_name}",
                defaults.state_dir.display()
            );
            // The error's hint tells the user how to remove the node of this configuration.
            let former_config = NodeAgentConfig {
                node: accepted_name,
                ..defaults
            };
            return Err(conflict_error(message, &former_config));
        }
        Ok(accepted_name)
    }

    /// Fails if agent.toml contradicts the command line. An ephemeral node gets the new token.
    pub async fn load_existing_config(&self, token: &str) -> CommandOutcome<NodeSettings> {
        let config = NodeAgentConfig::load(Path::new(AGENT_CONFIG))?;
        let paths = config.kong()?;
        let configured_kong = KongSection {
            bin: Some(paths.bin),
            conf: Some(paths.conf),
            prefix: Some(paths.prefix),
            ..config.kong.clone()
        };
        if let Some(difference) = self.find_difference(&config, &configured_kong) {
            return Err(
                conflict_error(format!("{AGENT_CONFIG} says that {difference}"), &config).into(),
            );
        }

        let file = if config.ephemeral && config.join_token.as_deref() != Some(token) {
            let document = fs::read_to_string(AGENT_CONFIG)?.parse::<DocumentMut>();
            let mut document =
                document.map_err(|e| Fault::new(Code::CONFIG_INVALID, e.to_string()))?;
            document["join_token"] = value(token);
            AgentConfig::OtherToken(document.to_string())
        } else {
            AgentConfig::Current
        };
        let kong = discovery::find_kong(&configured_kong).await?;
        Ok(NodeSettings { config, file, kong })
    }

    /// The first setting of the machine that contradicts the command line.
    fn find_difference(&self, config: &NodeAgentConfig, kong: &KongSection) -> Option<String> {
        if self.name.as_ref().is_some_and(|name| *name != config.node) {
            return Some(format!("this machine is node {}", config.node));
        }
        if self
            .group
            .as_ref()
            .is_some_and(|group| *group != config.group)
        {
            return Some(format!("this node is in group {}", config.group));
        }
        if self.ephemeral && !config.ephemeral {
            return Some("this node is not ephemeral".into());
        }

        let paths = [
            ("bin", &self.kong.bin, &kong.bin),
            ("conf", &self.kong.conf, &kong.conf),
            ("prefix", &self.kong.prefix, &kong.prefix),
            ("nginx_conf", &self.kong.nginx_conf, &kong.nginx_conf),
        ];
        let (key, _, actual) = paths
            .into_iter()
            .find(|(_, wanted, actual)| wanted.is_some() && wanted != actual)?;
        Some(format!(
            "kong.{key} is {}",
            actual
                .as_ref()
                .map_or("not set".into(), |path| path.to_string_lossy())
        ))
    }
}
