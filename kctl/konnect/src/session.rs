//! One command's access to Konnect, and to the group whose nodes are Konnect's data planes. It
//! checks schemas and configurations, and waits for the data planes.

use std::time::Duration;

use kctl_client::client::PluginApi;
use kctl_client::options::{FlowArgs, LintPolicyArgs};
use kctl_client::progress::{show_plan, show_warnings};
use kctl_client::query::{fetch_operation, group_nodes, group_plugins};
use kctl_client::release::download;
use kctl_client::request::{group_name, new_request_id};
use kctl_client::{CommandContext, CommandOutcome};
use kctl_kong_config::ordering::depends_on;
use kctl_lint::{LintReport, Severity, format_location};
use kctl_package::Package;
use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::plural;
use kctl_protocol::proto::v1::{OperationView, PluginView, RemoveRequest, Target};
use kctl_protocol::report::{Mark, Report};
use kctl_protocol::runtime::Poller;
use kctl_protocol::suggestion::SuggestedCommand;
use tokio::sync::OnceCell;

use crate::order::SchemaState;
use crate::release::schema_text;
use crate::{Configuration, ControlPlane, settings};

/// Konnect limits the rate of requests, and publishes no figure.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// kctl counts a stopped data plane as connected for two minutes. A wait must outlast that.
const DEFAULT_WAIT: Duration = Duration::from_mins(3);

#[derive(Debug)]
pub struct KonnectSession<'a> {
    pub ctx: &'a CommandContext,
    pub flow: &'a FlowArgs,
    pub group: String,
    /// The plugins that the command will install for the first time. If Konnect configures one
    /// already, the data planes reject every update until it is installed, so a wait warns of them.
    pub new_plugins: Vec<String>,
    connection: OnceCell<ControlPlane>,
}

impl<'a> KonnectSession<'a> {
    /// `None` unless `KCTL_KONNECT_URL` is set, and `KCTL_KONNECT_GROUP` stands for this group.
    pub async fn open(
        ctx: &'a CommandContext,
        group: &str,
        flow: &'a FlowArgs,
    ) -> CommandOutcome<Option<Self>> {
        let group = group_name(group).to_owned();
        let Some(konnect_group) = settings::find_group() else {
            return Ok(None);
        };
        let nodes = group_nodes(ctx, &group).await?;
        let has_admin_api = nodes.iter().any(|node| node.has_admin_api);
        if konnect_group != group {
            // These nodes may be Konnect's data planes, so the variable may be wrong.
            if !has_admin_api {
                let warning = format!(
                    "Konnect stays unchanged: KCTL_KONNECT_GROUP is {konnect_group}, not {group}"
                );
                show_warnings(flow.progress, [&warning]);
            }
            return Ok(None);
        }
        if has_admin_api {
            let message =
                format!("group {group} has an Admin API, so Konnect does not configure it");
            let hint = "name the group of the data planes in KCTL_KONNECT_GROUP, or unset KCTL_KONNECT_URL";
            return Err(Fault::new(Code::CONFIG_INVALID, message).hint(hint).into());
        }
        Ok(Some(Self {
            ctx,
            flow,
            group,
            new_plugins: Vec::new(),
            connection: OnceCell::new(),
        }))
    }

    /// Connects at the first use, so that an undo that keeps the schema works while Konnect is down.
    pub async fn konnect(&self) -> Result<&ControlPlane, Fault> {
        self.connection
            .get_or_try_init(|| settings::connect(self.flow.progress))
            .await
    }

    pub async fn find_plugin(&self, plugin: &str) -> CommandOutcome<Option<PluginView>> {
        let plugins = group_plugins(self.ctx, &self.group).await?;
        Ok(plugins.into_iter().find(|view| view.name == plugin))
    }

    /// The operation that is changing the plugin.
    pub async fn find_operation(&self, plugin: &str) -> CommandOutcome<Option<OperationView>> {
        match self.find_plugin(plugin).await? {
            Some(view) if !view.operation.is_empty() => {
                Ok(Some(fetch_operation(self.ctx, &view.operation).await?))
            }
            _ => Ok(None),
        }
    }

    pub async fn download(&self, view: &PluginView) -> Result<Package, Fault> {
        download(&self.ctx.client, &view.digest, &view.version).await
    }

    /// Whether the plugin was installed for the whole group. No `target_nodes` means `--all-nodes`.
    pub async fn targets_all_nodes(&self, view: &PluginView) -> CommandOutcome<bool> {
        if view.target_nodes.is_empty() {
            return Ok(true);
        }
        let nodes = group_nodes(self.ctx, &self.group).await?;
        Ok(nodes
            .iter()
            .all(|node| node.leaving.is_some() || view.target_nodes.contains(&node.id)))
    }

    /// The command that brings an installed release to all nodes, and then to Konnect.
    pub fn suggest_upload(&self, plugin: &str) -> SuggestedCommand {
        SuggestedCommand::new("plugin enable")
            .arg(plugin)
            .all_nodes()
            .group(&self.group)
    }

    /// Compares Konnect's schema with the release's. A plugin in Go counts as `Same`, because the
    /// user uploads its schema.
    pub async fn compare_schema(&self, package: &Package) -> Result<SchemaState, Fault> {
        if !package.runtime().is_lua() {
            return Ok(SchemaState::Same);
        }
        let konnect = self.konnect().await?;
        match konnect.find_schema(package.plugin.as_str()).await? {
            None => Ok(SchemaState::Missing),
            Some(stored) if stored.equals(schema_text(package)) => Ok(SchemaState::Same),
            Some(_) => Ok(SchemaState::Different),
        }
    }

    /// Checks Konnect's rules. `args` is `None` for a release that the group has accepted before.
    /// Then, and with `--no-lint`, only an unusable schema is an error.
    pub fn lint(&self, package: &Package, args: Option<&LintPolicyArgs>) -> CommandOutcome {
        let policies = args.map(|args| args.policy.as_slice()).unwrap_or_default();
        let is_strict = args.is_some_and(|args| !args.no_lint);
        let report = LintReport::default().with_konnect_rules(&package.clone().into(), policies)?;
        for finding in report.findings {
            let place = format_location(&finding.file, finding.line as usize);
            let message = format!("{}: {place}{}", package.plugin, finding.message);
            let is_unusable = finding.rule == Code::KONNECT_SCHEMA_UNUSABLE;
            if is_unusable || (is_strict && finding.severity == Severity::Error) {
                return Err(Fault::new(finding.rule, message).hint(finding.help).into());
            }
            if finding.severity > Severity::Note {
                self.warn(message);
            }
        }
        Ok(())
    }

    /// Warns if Konnect has more data planes than the group has nodes: the others would get a
    /// schema without its release. This is no error, because Konnect also counts data planes that
    /// have just stopped.
    pub async fn warn_of_other_data_planes(&self) -> CommandOutcome {
        let konnect = self.konnect().await?;
        let connected = konnect.list_connected_data_planes().await?.len();
        let managed = group_nodes(self.ctx, &self.group).await?.len();
        if connected > managed {
            self.warn(format!(
                "Konnect lists {}, but kctl manages {managed} here; give the others the same \
                 release before you write a configuration",
                plural::count(connected, "data plane")
            ));
        }
        Ok(())
    }

    /// Fails if Konnect has a configuration of the plugin, or names it in the `ordering` of
    /// another.
    pub async fn ensure_unconfigured(&self, plugin: &str) -> CommandOutcome {
        let all = self.konnect().await?.list_all_configurations().await?;
        let (configurations, others): (Vec<_>, Vec<_>) = all
            .into_iter()
            .partition(|configuration| configuration.entity["name"] == plugin);
        if configurations.is_empty() {
            return self.ensure_not_in_orderings(plugin, &others);
        }
        let lines = configurations.iter().map(ToString::to_string).collect();
        let message = format!(
            "Konnect still uses {plugin} in {}",
            self.format_configurations(lines)
        );
        Err(Fault::new(Code::KONNECT_IN_USE, message)
            .hint("delete them in Konnect, and repeat the command")
            .into())
    }

    fn ensure_not_in_orderings(&self, plugin: &str, others: &[Configuration]) -> CommandOutcome {
        let lines: Vec<_> = others
            .iter()
            .filter(|other| depends_on(&other.entity, plugin))
            .map(ToString::to_string)
            .collect();
        if lines.is_empty() {
            return Ok(());
        }
        let message = format!(
            "{plugin} is named in the `ordering` of {}",
            self.format_configurations(lines)
        );
        Err(Fault::new(Code::NAMED_IN_ORDERING, message)
            .hint("take it out of them in Konnect, and repeat the command")
            .into())
    }

    /// Fails if Konnect still uses the plugin. Then waits until no node has one of its
    /// configurations in its cache, because until then the leader rejects even a dry run.
    pub async fn wait_until_removable(&self, plugin: &str) -> CommandOutcome {
        self.ensure_unconfigured(plugin).await?;
        let request = RemoveRequest {
            request_id: new_request_id(),
            plugin: plugin.to_owned(),
            group: self.group.clone(),
            target: Some(Target {
                all_nodes: true,
                nodes: Vec::new(),
            }),
            configs_gone: true,
            ..RemoveRequest::default()
        };
        let poller = self.start_polling();
        loop {
            let client = &self.ctx.client;
            let preview = client.unary(PluginApi::preview_remove, request.clone());
            match preview.await {
                Err(fault) if fault.code == Code::DATA_PLANE_BEHIND => {
                    self.pause(&poller, fault.message).await?;
                }
                // The command's own request reports any other error.
                _ => return Ok(()),
            }
        }
    }

    pub async fn wait_for_data_planes(&self) -> CommandOutcome {
        let poller = self.start_polling();
        loop {
            let planes = self.konnect().await?.list_lagging_data_planes().await?;
            if planes.is_empty() {
                return Ok(());
            }
            let names: Vec<_> = planes
                .iter()
                .map(|plane| plane.hostname.escape_debug().to_string())
                .collect();
            let reason = format!(
                "Konnect's newest configuration has not reached {}",
                join_names(&names)
            );
            self.pause(&poller, reason).await?;
        }
    }

    fn start_polling(&self) -> Poller {
        Poller::every(POLL_INTERVAL).for_at_most(self.flow.timeout.unwrap_or(DEFAULT_WAIT))
    }

    /// Says why the command waits, and sleeps until the next poll. Fails once the time is up.
    async fn pause(&self, poller: &Poller, reason: String) -> Result<(), Fault> {
        self.warn(format!("waiting: {reason}"));
        if !self.new_plugins.is_empty() {
            let install = SuggestedCommand::new("plugin install")
                .arg("SOURCE")
                .all_nodes()
                .group(&self.group);
            self.warn(format!(
                "this wait cannot end if Konnect already configures {}. In that case, press \
                 Ctrl-C, and first run: {install}",
                join_names(&self.new_plugins)
            ));
        }
        poller.pause().await.map_err(|_| {
            Fault::new(Code::DATA_PLANE_BEHIND, reason).hint(
                "read Kong's error log there, install a missing plugin on its own, and repeat the \
                 command; to go on by hand, unset KCTL_KONNECT_URL",
            )
        })
    }

    /// "2 configurations:", and a line for each.
    pub fn format_configurations(&self, mut lines: Vec<String>) -> String {
        let count = plural::count(lines.len(), "configuration");
        if lines.len() > self.ctx.printer.limit() {
            lines.truncate(self.ctx.printer.limit());
            lines.push("… -o wide lists all".to_owned());
        }
        format!("{count}:\n    {}", lines.join("\n    "))
    }

    pub fn warn(&self, warning: String) {
        show_warnings(self.flow.progress, [&warning]);
    }

    pub(crate) fn report(&self, result: &str) {
        show_plan(
            self.flow.progress,
            Report::of_result(Mark::Success, format!("Konnect    {result}")),
        );
    }
}
