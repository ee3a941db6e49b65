//! `kctl node init`: makes the Kong on this machine a node of a cluster.
//!
//! 1. Read agent.toml and check it against the command line, or generate one ([`settings`]).
//! 2. Gather facts about the machine, and let [`crate::setup`] plan and run the missing steps.
//! 3. Let the cluster adopt the plugins that were installed with `--local` ([`takeover`]).
//!
//! The command may be repeated after a failure, so any part may exist already. The
//! *ledger* is the agent's state file, and its *spec* the node's desired state. The *boot gate*
//! corrects the node's plugins before Kong starts.

mod settings;
mod takeover;

use std::fs;
use std::path::Path;
use std::time::Duration;

use kctl_doctor::discovery::Installation;
use kctl_net::endpoint::host_of;
use kctl_net::tls::Material;
use kctl_node_agent::boot_gate::{self, BootGateOptions, BootOutcome, NextStep, Obstacle};
use kctl_node_agent::certificates::Certificates;
use kctl_node_agent::config::Config;
use kctl_node_agent::ledger::Ledger;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::{GroupName, NodeId};
use kctl_shared::node_state::NodeState;
use kctl_shared::proto::v1::{GetNodeRequest, NodeView};
use serde::Serialize;

use crate::cli::NodeInitArgs;
use crate::client::{Client, NodeApi};
use crate::command_context::CommandContext;
use crate::fail::Outcome;
use crate::output::{Printer, report_error};
use crate::paths::AGENT_CONFIG;
use crate::setup::execute::{self, Role};
use crate::setup::files::Service;
use crate::setup::join::JoinToken;
use crate::setup::plan::{self, AgentConfig, NodeFacts};
use crate::setup::service::POLL_INTERVAL;
use crate::setup::{self, machine};
use settings::{NodeOptions, NodeSettings};
use takeover::LocalPlugins;

/// How long the boot gate waits for a member before it uses the spec that `join` has just stored.
const GATE_WAIT: Duration = Duration::from_secs(5);

#[derive(Serialize)]
struct NodeReport<'a> {
    node: &'a NodeId,
    group: &'a GroupName,
    ephemeral: bool,
    config: &'static str,
    kong: &'a Installation,
}

/// The node that this command sets up.
struct Node {
    /// As in agent.toml, but with the token.
    config: Config,
    token: JoinToken,
    /// As found at the start of this command.
    lacked_agent_toml: bool,
    /// The plugins from `--local` that the agent takes over.
    local: Option<LocalPlugins>,
}

/// `ctx` has the user's own credentials, if they are logged in. Adopting plugins needs them.
pub async fn run(
    printer: &Printer,
    ctx: impl Fn() -> Outcome<CommandContext>,
    args: NodeInitArgs,
) -> Outcome {
    let options = NodeOptions::of(&args)?;
    let token = JoinToken::parse(&args.join_token, "kctl node token create")?;
    let _lock = machine::lock_as_root(args.run.dry_run)?;

    let secret = token.token.to_string();
    let NodeSettings { config, file, kong } = if machine::exists(Path::new(AGENT_CONFIG)) {
        options.load_existing_config(&secret).await?
    } else {
        options.generate_config(&secret).await?
    };
    let lacked_agent_toml = matches!(file, AgentConfig::Missing(_));
    // The agent takes plugins of `--local` over only if its configuration names their directory.
    let inherited_lua_dir = config.former_lua_dir.as_ref().unwrap_or(&config.lua_dir);
    let local =
        LocalPlugins::find(&kong.conf)?.filter(|local| local.directory.lua() == *inherited_lua_dir);
    let node = Node {
        config: Config {
            join_token: Some(secret),
            ..config
        },
        token,
        lacked_agent_toml,
        local,
    };

    let facts = node.gather_facts(file, &kong).await?;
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
        eprintln!("Node {id} in group {group}: {bin} with {conf}, in {prefix}");
    }
    if args.run.dry_run {
        return setup::print_report(printer, &plan, report, &format!("node/{id}"), None);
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
    setup::print_report(
        printer,
        &plan,
        report,
        &format!("node/{id}"),
        Some(result_text),
    )
}

/// Returns whether the cluster has adopted the plugins, which needs a user who is logged in. An
/// error is only printed, because the node itself is set up.
async fn try_to_adopt(ctx: Outcome<CommandContext>, local: &LocalPlugins, node: &NodeId) -> bool {
    match ctx {
        Ok(ctx) if ctx.client.context.token.is_some() => {
            match local.adopt(&ctx.client, node).await {
                Ok(()) => true,
                Err(error) => {
                    let _exit_code = report_error(error);
                    false
                }
            }
        }
        _ => false,
    }
}

/// Whether the cluster has heard from the node's agent. The state alone does not tell, because a
/// node also counts as live for a while after `join`. Only the running agent reports which
/// generation (version) of its spec it has.
fn has_running_agent(view: &NodeView) -> bool {
    let is_connected = matches!(
        NodeState::parse(&view.state),
        NodeState::Live | NodeState::Held | NodeState::Draining | NodeState::Leaving
    );
    is_connected && view.observed_generation > 0
}

fn requires_boot_gate(kong_unit: &str) -> Result<bool, Fault> {
    let required_units = machine::read_unit_property(kong_unit, "Requires")?;
    Ok(required_units
        .split(' ')
        .any(|unit| unit == Service::Gate.unit()))
}

fn conflict_error(message: String, config: &Config) -> Fault {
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
    async fn gather_facts(&self, file: AgentConfig, kong: &Installation) -> Outcome<NodeFacts> {
        let config = &self.config;
        let certificates = self.certificates()?;
        let is_agent_running = Ledger::is_locked(&config.state_dir);
        if is_agent_running && self.lacked_agent_toml {
            let message = format!(
                "an agent with another configuration uses {}",
                config.state_dir.display()
            );
            return Err(conflict_error(message, config).into());
        }

        let is_certified = !certificates.chain.is_empty();
        let is_in_other_cluster = if is_certified {
            !self.token.is_from_cluster_of(&certificates).await?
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

        // Check the token only if it will be used: to get a certificate, or in the agent.toml of an
        // ephemeral node. So repeating the command still works after the token has expired.
        let stores_token = config.ephemeral && !matches!(file, AgentConfig::Current);
        if !is_certified || stores_token {
            self.token.check().await?;
        }

        let has_gate = match &kong.unit {
            Some(unit) => requires_boot_gate(unit)?,
            None => false,
        };
        Ok(NodeFacts {
            config: file,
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

    /// Whether an earlier `init` has left a ledger with another node name, but got no spec from the
    /// cluster and wrote no agent.toml.
    fn has_failed_attempt_under_other_name(&self) -> bool {
        if !self.lacked_agent_toml {
            return false;
        }
        let Ok(state) = Ledger::peek(&self.config.state_dir) else {
            return false;
        };
        let has_other_name = state
            .node
            .as_ref()
            .is_some_and(|name| *name != self.config.node);
        has_other_name && state.spec.is_none()
    }

    /// Whether agent.toml names members, and none of them is among the token's.
    fn names_other_members(&self) -> bool {
        let configured_members = &self.config.control_plane;
        let is_in_token = |url: &String| {
            self.token
                .token
                .members
                .iter()
                .any(|m| host_of(m) == host_of(url))
        };
        !configured_members.is_empty() && !configured_members.iter().any(is_in_token)
    }

    /// Asks the cluster about this node, with the node's own certificate.
    async fn fetch_view(&self) -> Result<NodeView, Fault> {
        let certificates = self.certificates()?;
        let urls = self
            .config
            .control_plane
            .iter()
            .chain(&self.token.token.members)
            .chain(&certificates.members);
        let members = urls
            // Only a TLS connection can present the certificate.
            .map(|url| url.replacen("http://", "https://", 1))
            .collect();

        let request = GetNodeRequest {
            id: self.config.node.to_string(),
            with_modules: false,
        };
        Client::with_machine_certificate(members, certificates)?
            .unary(NodeApi::get, request)
            .await
    }

    /// Gives an error of joining a hint that fits this command's options.
    fn replace_hint(&self, fault: Fault) -> Fault {
        let node = &self.config.node;
        match fault.code {
            Code::WRONG_GROUPING => {
                fault.hint("give --group the group that the token was created for")
            }
            Code::NODE_ID_IN_USE | Code::CERTIFICATE_REVOKED if self.lacked_agent_toml => {
                let hint = format!(
                    "choose another --name; or, if this machine replaces that node: \
                     kctl node approve {node}, then run this command again"
                );
                fault.hint(hint)
            }
            _ => self.token.replace_hint(fault),
        }
    }
}

/// The steps of the plan that are specific to a node. [`execute::run`] calls them.
impl Role for Node {
    async fn join(&self) -> Result<(), Fault> {
        let state_dir = &self.config.state_dir;
        // The agent would reject a state directory with another node's name.
        if self.has_failed_attempt_under_other_name() {
            fs::remove_dir_all(state_dir).map_err(|e| machine::write_error(state_dir, &e))?;
        }

        let had_state = machine::exists(state_dir);
        let result = boot_gate::enroll(&self.config).await;
        // A rejected token must leave the machine as it was.
        if result.is_err() && !had_state && self.certificates()?.chain.is_empty() {
            let _best_effort = fs::remove_dir_all(state_dir);
        }
        result.map_err(|fault| self.replace_hint(fault))
    }

    fn take_over(&self) -> Result<(), Fault> {
        match &self.local {
            Some(local) => local.hand_over(&self.config),
            None => Ok(()),
        }
    }

    async fn prepare_kong(&self) {
        let options = BootGateOptions {
            wait: GATE_WAIT,
            best_effort: false,
            fallback: None,
            registers: true,
            // This command does not start Kong, so the gate tests that the plugins load.
            next_step: NextStep::Exits,
        };
        match boot_gate::prepare_node(&self.config, &options).await {
            Ok(BootOutcome {
                sentence,
                untested: Some(why),
                ..
            }) => {
                eprintln!(
                    "▲ Kong will start with {sentence}\n  the plugins were not tested: {why}"
                );
            }
            Ok(report) => eprintln!("✔ Kong will start with {}", report.sentence),
            // The agent must start anyway: an install can repair a Kong that is down.
            Err(Obstacle::Other(fault)) => {
                eprintln!(
                    "▲ the boot gate could not prepare Kong: {fault}\n  {}",
                    fault.hint
                )
            }
            Err(Obstacle::Plugin(fault)) => {
                eprintln!(
                    "▲ the boot gate would not let Kong start: {fault}\n  {}",
                    fault.hint
                )
            }
        }
    }

    async fn wait_until_ready(&self) -> Result<(), Fault> {
        loop {
            match self.fetch_view().await {
                Ok(view) if has_running_agent(&view) => return Ok(()),
                Err(fault)
                    if matches!(
                        fault.code,
                        Code::CERTIFICATE_REVOKED | Code::CERTIFICATE_EXPIRED
                    ) =>
                {
                    return Err(fault
                        .hint("stop the agent, then run a new line from: kctl node token create"));
                }
                // Older members do not let a node's certificate read the node's view.
                Err(fault) if fault.code == Code::NOT_ALLOWED => {
                    return Err(fault.hint(
                        "the members run an older kctl; check the node with: kctl node list",
                    ));
                }
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }
}
