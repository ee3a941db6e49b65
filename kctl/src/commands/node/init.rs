//! `kctl node init`: makes the Kong on this machine a node of a cluster.

pub mod takeover;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kctl_doctor::discovery::{self, Installation};
use kctl_net::endpoint::host_of;
use kctl_net::tls::Material;
use kctl_node_agent::boot_gate::{self, BootGateOptions, NextStep, Obstacle, Prepared};
use kctl_node_agent::certificates::Certificates;
use kctl_node_agent::config::{Config, KongSection};
use kctl_node_agent::ledger::Ledger;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::{GroupName, NodeId};
use kctl_shared::node_state::NodeState;
use kctl_shared::proto::v1::{GetNodeRequest, NodeView};
use serde::Serialize;
use toml_edit::{DocumentMut, value};

use crate::cli::NodeInitArgs;
use crate::client::{Client, NodeApi};
use crate::command_context::CommandContext;
use crate::fail::{CliError, Outcome};
use crate::output::Printer;
use crate::paths::AGENT_CONFIG;
use crate::setup::execute::{self, Role};
use crate::setup::files::{self, NodeKind, Service};
use crate::setup::join::JoinToken;
use crate::setup::plan::{self, AgentConfig, NodeFacts};
use crate::setup::service::POLL;
use crate::setup::{self, machine};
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

struct Node {
    /// As in agent.toml, but with the token.
    config: Config,
    token: JoinToken,
    /// The machine had no agent.toml.
    is_new: bool,
    local: Option<LocalPlugins>,
}

/// What the command line says about the node; `None` where it says nothing.
struct Wanted {
    name: Option<NodeId>,
    group: Option<GroupName>,
    ephemeral: bool,
    kong: KongSection,
}

/// `ctx`: the user's own way to a cluster, if they are logged in.
pub async fn run(
    printer: &Printer,
    ctx: impl Fn() -> Outcome<CommandContext>,
    args: NodeInitArgs,
) -> Outcome {
    let wanted = Wanted::of(&args)?;
    let token = JoinToken::parse(&args.join_token, "kctl node token create")?;
    let _lock = machine::claim(args.run.dry_run)?;

    let secret = token.token.to_string();
    let (config, file, kong) = if machine::exists(Path::new(AGENT_CONFIG)) {
        wanted.existing_config(&secret).await?
    } else {
        wanted.new_config(&secret).await?
    };
    let is_new = matches!(file, AgentConfig::Missing(_));
    let taken_over = config.former_lua_dir.as_ref().unwrap_or(&config.lua_dir);
    let local =
        LocalPlugins::find(&kong.conf)?.filter(|local| local.directory.lua() == *taken_over);
    let node = Node {
        config: Config {
            join_token: Some(secret),
            ..config
        },
        token,
        is_new,
        local,
    };
    let facts = node.facts(file, &kong).await?;
    let mut plan = plan::node(&machine::survey(kong.unit.as_deref())?, &facts);

    let Config {
        node: id,
        group,
        ephemeral,
        ..
    } = &node.config;
    let report = NodeReport {
        node: id,
        group,
        ephemeral: *ephemeral,
        config: AGENT_CONFIG,
        kong: &kong,
    };
    if printer.is_table() {
        let [bin, conf, prefix] = [&kong.bin, &kong.conf, &kong.prefix].map(|path| path.display());
        eprintln!("Node {id} in group {group}: {bin} with {conf}, in {prefix}");
    }
    if args.run.dry_run {
        return setup::report(printer, &plan, report, &format!("node/{id}"), None);
    }

    execute::run(&plan, &node, args.run.timeout).await?;
    if let Some(local) = &node.local {
        let client = ctx()
            .ok()
            .map(|ctx| ctx.client)
            .filter(|client| client.context.token.is_some());
        let adopted = match &client {
            Some(client) => local
                .adopt(client, id)
                .await
                .map_err(CliError::report)
                .is_ok(),
            None => false,
        };
        plan.warnings
            .extend((!adopted).then(|| takeover::not_adopted(id)));
    }
    let next = if kong.is_running {
        ""
    } else {
        "; Kong does not run yet, so start it"
    };
    let done = format!("✔ node {id} is live in group {group}{next}\n");
    setup::report(printer, &plan, report, &format!("node/{id}"), Some(done))
}

fn conflict(message: String, config: &Config) -> Fault {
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

impl Wanted {
    fn of(args: &NodeInitArgs) -> Outcome<Self> {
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

    async fn new_config(&self, token: &str) -> Outcome<(Config, AgentConfig, Installation)> {
        let parse = |text: &str| Config::parse(text, Path::new(AGENT_CONFIG));
        let defaults = parse("")?;
        let kong = discovery::kong(&self.kong).await?;

        // The cluster has accepted the machine under this name: a run failed half-way, or the file was deleted.
        let accepted = Ledger::peek(&defaults.state_dir)
            .ok()
            .filter(|state| state.spec.is_some());
        let name = match (accepted.and_then(|state| state.node), &self.name) {
            (Some(accepted), Some(name)) if accepted != *name => {
                let message = format!(
                    "{} has the state of node {accepted}",
                    defaults.state_dir.display()
                );
                return Err(conflict(
                    message,
                    &Config {
                        node: accepted,
                        ..defaults
                    },
                )
                .into());
            }
            (accepted, name) => accepted.or_else(|| name.clone()).unwrap_or(defaults.node),
        };

        let kind = if self.ephemeral {
            NodeKind::Ephemeral { token }
        } else {
            NodeKind::Permanent(&name)
        };
        let local = LocalPlugins::find(&kong.conf)?.map(|local| local.directory.lua());
        if self.ephemeral && local.is_some() {
            let message = "this Kong has plugins from --local, and an ephemeral node drops all that its group lacks";
            let hint =
                "leave --ephemeral out, or remove them first: kctl plugin remove NAME --local";
            return Err(Fault::new(Code::ALREADY_SET_UP, message).hint(hint).into());
        }
        let text = files::agent_config(
            kind,
            self.group.as_ref().unwrap_or(&defaults.group),
            &kong,
            local.as_ref(),
        );
        Ok((parse(&text)?, AgentConfig::Missing(text), kong))
    }

    async fn existing_config(&self, token: &str) -> Outcome<(Config, AgentConfig, Installation)> {
        let config = Config::load(Path::new(AGENT_CONFIG))?;
        let located = config.kong()?;
        let told = KongSection {
            bin: Some(located.bin),
            conf: Some(located.conf),
            prefix: Some(located.prefix),
            ..config.kong.clone()
        };
        if let Some(difference) = self.difference(&config, &told) {
            return Err(conflict(format!("{AGENT_CONFIG} says that {difference}"), &config).into());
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
        Ok((config, file, discovery::kong(&told).await?))
    }

    /// The first setting of the machine that contradicts the command line.
    fn difference(&self, config: &Config, kong: &KongSection) -> Option<String> {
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
        let (key, _, has) = paths
            .into_iter()
            .find(|(_, wanted, has)| wanted.is_some() && wanted != has)?;
        Some(format!(
            "kong.{key} is {}",
            has.as_ref()
                .map_or("not set".into(), |path| path.to_string_lossy())
        ))
    }
}

impl Node {
    fn certificates(&self) -> Result<Material, Fault> {
        Ok(Certificates::stored(&self.config)?.keys().material())
    }

    async fn facts(&self, file: AgentConfig, kong: &Installation) -> Outcome<NodeFacts> {
        let config = &self.config;
        let own = self.certificates()?;
        let is_running = Ledger::is_locked(&config.state_dir);
        if is_running && self.is_new {
            let message = format!(
                "an agent with another configuration uses {}",
                config.state_dir.display()
            );
            return Err(conflict(message, config).into());
        }

        let is_certified = !own.chain.is_empty();
        let is_foreign = if is_certified {
            !self.token.is_from_cluster_of(&own).await?
        } else {
            self.names_others()
        };
        if is_foreign {
            let message = format!(
                "this machine is node {} of another cluster than the token's",
                config.node
            );
            return Err(conflict(message, config).into());
        }
        // A node with a certificate needs no token, so the same line still works after the token has expired.
        let stores_token = config.ephemeral && !matches!(file, AgentConfig::Current);
        if !is_certified || stores_token {
            self.token.check().await?;
        }

        let requires = kong
            .unit
            .as_deref()
            .map(|unit| machine::property(unit, "Requires"))
            .transpose()?;
        let has_gate =
            requires.is_some_and(|units| units.split(' ').any(|unit| unit == Service::Gate.unit()));
        Ok(NodeFacts {
            config: file,
            is_running,
            is_kong_running: kong.is_running,
            kong_unit: kong.unit.clone(),
            has_gate,
            local: self
                .local
                .as_ref()
                .map(|local| local.directory.root().to_owned()),
        })
    }

    /// Whether agent.toml names members, and none of them is among the token's.
    fn names_others(&self) -> bool {
        let named = &self.config.control_plane;
        let is_in_token = |url: &String| {
            self.token
                .token
                .members
                .iter()
                .any(|m| host_of(m) == host_of(url))
        };
        !named.is_empty() && !named.iter().any(is_in_token)
    }

    async fn view(&self) -> Result<NodeView, Fault> {
        let own = self.certificates()?;
        let known = self
            .config
            .control_plane
            .iter()
            .chain(&self.token.token.members)
            .chain(&own.members);
        let members = known
            .map(|url| url.replacen("http://", "https://", 1))
            .collect();

        let request = GetNodeRequest {
            id: self.config.node.to_string(),
            with_modules: false,
        };
        Client::of_machine(members, own)?
            .unary(NodeApi::get, request)
            .await
    }

    fn explain(&self, fault: Fault) -> Fault {
        let node = &self.config.node;
        match fault.code {
            Code::WRONG_GROUPING => fault.hint("give --group the group that the token was created for"),
            Code::NODE_ID_IN_USE | Code::CERTIFICATE_REVOKED if self.is_new => fault.hint(format!(
                "choose another --name; or, if this machine replaces that node: kctl node approve {node}, then run this command again"
            )),
            _ => self.token.explain(fault),
        }
    }
}

impl Role for Node {
    async fn join(&self) -> Result<(), Fault> {
        let state_dir = &self.config.state_dir;
        // What an attempt under another name has left would be rejected as the state of another node.
        let is_leftover = |name: &NodeId| self.is_new && *name != self.config.node;
        if Ledger::peek(state_dir)
            .is_ok_and(|state| state.spec.is_none() && state.node.as_ref().is_some_and(is_leftover))
        {
            fs::remove_dir_all(state_dir).map_err(|e| machine::not_written(state_dir, &e))?;
        }

        let had_state = machine::exists(state_dir);
        let enrolled = boot_gate::enroll(&self.config).await;
        if enrolled.is_err() && !had_state && self.certificates()?.chain.is_empty() {
            let _kept = fs::remove_dir_all(state_dir);
        }
        enrolled.map_err(|fault| self.explain(fault))
    }

    fn take_over(&self) -> Result<(), Fault> {
        self.local
            .iter()
            .try_for_each(|local| local.hand_over(&self.config))
    }

    async fn prepare_kong(&self) {
        let options = BootGateOptions {
            wait: GATE_WAIT,
            best_effort: false,
            fallback: None,
            registers: true,
            then: NextStep::Exits,
        };
        match boot_gate::gate(&self.config, &options).await {
            Ok(Prepared {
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

    async fn ready(&self) -> Result<(), Fault> {
        // The node also counts as live for a while after `join`, but only the daemon reports a link directory.
        let is_live = |view: &NodeView| {
            view.observed_generation > 0
                && matches!(
                    NodeState::parse(&view.state),
                    NodeState::Live | NodeState::Held | NodeState::Draining | NodeState::Leaving
                )
        };
        loop {
            match self.view().await {
                Ok(view) if is_live(&view) => return Ok(()),
                Err(fault)
                    if matches!(
                        fault.code,
                        Code::CERTIFICATE_REVOKED | Code::CERTIFICATE_EXPIRED
                    ) =>
                {
                    return Err(fault
                        .hint("stop the agent, then run a new line from: kctl node token create"));
                }
                Err(fault) if fault.code == Code::NOT_ALLOWED => {
                    return Err(fault.hint(
                        "the members run an older kctl; check the node with: kctl node list",
                    ));
                }
                _ => tokio::time::sleep(POLL).await,
            }
        }
    }
}
