//! `kctl node init`: makes the Kong on this machine a node of a cluster.
//!
//! 1. Read agent.toml and check it against the command line, or generate one ([`settings`]).
//! 2. Gather facts about the machine, and let [`kctl_setup`] plan and run the missing steps.
//! 3. Let the cluster adopt the plugins that were installed with `--local` ([`takeover`]).
//!
//! The command may be repeated after a failure, so any part may exist already. With `--ephemeral`,
//! a node joins and leaves the cluster without approval, and keeps the join token in its
//! agent.toml.

mod settings;
mod steps;
mod takeover;

use std::path::Path;

use kctl_client::output::{Printer, report_error};
use kctl_client::paths::AGENT_CONFIG;
use kctl_client::{CommandContext, CommandOutcome, plain_note};
use kctl_doctor::discovery::DiscoveredKong;
use kctl_net::endpoint::host_of;
use kctl_net::tls::Material;
use kctl_node_agent::certificates::Certificates;
use kctl_node_agent::config::NodeAgentConfig;
use kctl_node_agent::ledger::Ledger;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_setup::files::Service;
use kctl_setup::join::JoinToken;
use kctl_setup::plan::{self, AgentConfig, NodeSetupFacts};
use kctl_setup::{execute, machine};
use serde::Serialize;

use crate::cli::NodeInitArgs;
use settings::{NodeOptions, NodeSettings};
use takeover::LocalPlugins;

#[derive(Serialize)]
struct NodeReport<'a> {
    node: &'a NodeId,
    group: &'a GroupName,
    ephemeral: bool,
    config: &'static str,
    kong: &'a DiscoveredKong,
}

/// The node that this command sets up.
struct Node {
    /// As in agent.toml, but with the token.
    config: NodeAgentConfig,
    token: JoinToken,
    /// The machine had no agent.toml when this command began.
    lacked_agent_toml: bool,
    /// The plugins from `--local` that the agent takes over.
    local: Option<LocalPlugins>,
}

/// `ctx` has the user's own credentials, if they are logged in. Adopting plugins needs them.
pub(crate) async fn run(
    printer: &Printer,
    ctx: impl Fn() -> CommandOutcome<CommandContext>,
    args: NodeInitArgs,
) -> CommandOutcome {
    let options = NodeOptions::of(&args)?;
    let token = JoinToken::parse(&args.join_token, "kctl node token create")?;
    let _lock = machine::lock_as_root(args.run.dry_run)?;

    let secret = token.token.to_string();
    let settings = if machine::exists(Path::new(AGENT_CONFIG)) {
        options.load_existing_config(&secret).await?
    } else {
        options.generate_config(&secret).await?
    };
    let NodeSettings {
        config,
        file: toml_state,
        kong,
    } = settings;
    let lacked_agent_toml = matches!(toml_state, AgentConfig::Missing(_));
    let local = find_plugins_to_take_over(&config, &kong)?;
    let node = Node {
        config: NodeAgentConfig {
            join_token: Some(secret),
            ..config
        },
        token,
        lacked_agent_toml,
        local,
    };

    let facts = node.gather_facts(toml_state, &kong).await?;
    let mut plan = plan::plan_node(&machine::survey(kong.unit.as_deref())?, &facts);

    let id = &node.config.node;
    let group = &node.config.group;
    let report = NodeReport {
        node: id,
        group,
        ephemeral: node.config.ephemeral,
        config: AGENT_CONFIG,
        kong: &kong,
    };
    if printer.is_table() {
        let [bin, conf, prefix] = [&kong.bin, &kong.conf, &kong.prefix].map(|path| path.display());
        plain_note!("Node {id} in group {group}: {bin} with {conf}, in {prefix}");
    }
    let name = format!("node/{id}");
    if args.run.dry_run {
        return kctl_setup::print_report(printer, &plan, report, &name, None);
    }

    execute::run(&plan, &node, args.run.timeout).await?;
    if let Some(local) = &node.local
        && !try_to_adopt(ctx(), local, id).await
    {
        plan.warnings.push(takeover::not_adopted_warning(id));
    }

    let next = if kong.is_running {
        ""
    } else {
        "; Kong does not run yet, so start it"
    };
    let result_text = format!("✔ node {id} is live in group {group}{next}\n");
    kctl_setup::print_report(printer, &plan, report, &name, Some(result_text))
}

/// Finds the plugins that `--local` has installed on this Kong. The agent takes them over only if
/// they are in `former_lua_dir`, from which it copies releases. If agent.toml does not set that,
/// they must be in `lua_dir`, the agent's own directory.
fn find_plugins_to_take_over(
    config: &NodeAgentConfig,
    kong: &DiscoveredKong,
) -> Result<Option<LocalPlugins>, Fault> {
    let configured_dir = config.former_lua_dir.as_ref().unwrap_or(&config.lua_dir);
    let local = LocalPlugins::find(&kong.conf)?;
    Ok(local.filter(|local| local.directory.lua() == *configured_dir))
}

/// Returns whether the cluster has adopted the plugins, which needs a user who is logged in. An
/// error is only printed, because the node itself is set up.
async fn try_to_adopt(
    ctx: CommandOutcome<CommandContext>,
    local: &LocalPlugins,
    node: &NodeId,
) -> bool {
    let Ok(CommandContext { client, .. }) = ctx else {
        return false;
    };
    if client.context.token.is_none() {
        return false;
    }
    if let Err(error) = local.adopt(&client, node).await {
        let _exit_code = report_error(error);
        return false;
    }
    true
}

/// Whether Kong's systemd unit requires the boot gate, which corrects the plugins before Kong
/// starts.
fn requires_boot_gate(kong_unit: &str) -> Result<bool, Fault> {
    let required_units = machine::read_unit_property(kong_unit, "Requires")?;
    Ok(required_units
        .split(' ')
        .any(|unit| unit == Service::Gate.unit()))
}

fn conflict_error(message: String, config: &NodeAgentConfig) -> Fault {
    Fault::new(
        Code::ALREADY_SET_UP,
        format!("{message}; nothing was changed"),
    )
    .hint(format!(
        "to start over: kctl node decommission {}, stop the agent, delete {AGENT_CONFIG} and {}",
        config.node,
        config.state_dir.display()
    ))
}

impl Node {
    fn certificates(&self) -> Result<Material, Fault> {
        Ok(Certificates::load(&self.config)?.keys().material())
    }

    /// Checks the token, and collects what the plan depends on.
    async fn gather_facts(
        &self,
        toml_state: AgentConfig,
        kong: &DiscoveredKong,
    ) -> CommandOutcome<NodeSetupFacts> {
        let config = &self.config;
        let certificates = self.certificates()?;
        // A running agent holds the lock of its state file.
        let is_agent_running = Ledger::is_locked(&config.state_dir);
        if is_agent_running && self.lacked_agent_toml {
            let message = format!(
                "an agent with another configuration uses {}",
                config.state_dir.display()
            );
            return Err(conflict_error(message, config).into());
        }

        self.ensure_same_cluster(&certificates).await?;

        // Check the token only if it will be used: to get a certificate, or in the agent.toml of an
        // ephemeral node. So repeating the command still works after the token has expired.
        let needs_certificate = certificates.chain.is_empty();
        let stores_token = config.ephemeral && !matches!(toml_state, AgentConfig::Current);
        if needs_certificate || stores_token {
            self.token.check().await?;
        }

        let has_gate = match &kong.unit {
            Some(unit) => requires_boot_gate(unit)?,
            None => false,
        };
        Ok(NodeSetupFacts {
            config: toml_state,
            is_running: is_agent_running,
            is_kong_running: kong.is_running,
            kong_unit: kong.unit.clone(),
            has_gate,
            local: self
                .local
                .as_ref()
                .map(|local| local.directory.root().to_owned()),
        })
    }

    /// Fails if this machine is already a node of another cluster than the token's.
    async fn ensure_same_cluster(&self, certificates: &Material) -> CommandOutcome {
        let config = &self.config;
        let is_certified = !certificates.chain.is_empty();
        let is_in_other_cluster = if is_certified {
            !self.token.is_from_cluster_of(certificates).await?
        } else {
            self.names_other_members()
        };
        if is_in_other_cluster {
            let message = format!(
                "this machine is node {} of another cluster than the token's",
                config.node
            );
            return Err(conflict_error(message, config).into());
        }
        Ok(())
    }

    /// Whether agent.toml names members, and none of them is among the token's.
    fn names_other_members(&self) -> bool {
        let configured_members = &self.config.control_plane;
        let token_members = &self.token.token.members;
        let is_in_token = |url: &String| {
            token_members
                .iter()
                .any(|member| host_of(member) == host_of(url))
        };
        !configured_members.is_empty() && !configured_members.iter().any(is_in_token)
    }
}
