//! Keeps the priority and the arguments of a Go plugin's server that the user has set up by hand,
//! when `kctl plugin install --replace` takes the plugin over.
//!
//! Agents report such plugins in `NodeView::found`. An option that the release already has stays.

use kctl_client::plain_note;
use kctl_package::Package;
use kctl_package::go::{Dump, ServerOptions};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{FoundServerView, NodeView};
use kctl_protocol::report::{Mark, ReportLine, merge_lines};

use super::join_args;

/// The servers of a plugin that were set up by hand.
pub(super) struct Takeover<'a> {
    package: &'a Package,
    /// By the name of the node.
    servers: Vec<(&'a str, FoundServerView)>,
}

impl<'a> Takeover<'a> {
    pub(super) fn of(package: &'a Package, nodes: &'a [NodeView]) -> Self {
        let mut servers = Vec::new();
        for node in nodes {
            let unmanaged_copy = node
                .found
                .iter()
                .find(|plugin| plugin.external && plugin.name == package.plugin.as_str());
            if let Some(plugin) = unmanaged_copy {
                servers.push((node.id.as_str(), plugin.server.clone().unwrap_or_default()));
            }
        }
        Self { package, servers }
    }

    pub(super) fn keep_priority(&self, options: &mut ServerOptions) -> Result<(), Fault> {
        if options.priority.is_some() || self.servers.is_empty() {
            return Ok(());
        }
        // The dump is the executable's description of itself.
        let built_in = Dump::of(self.package)
            .and_then(|dump| dump.priority())
            .unwrap_or_default();
        let running = self
            .find_common(
                |server| server.priority,
                |priority| format!("the priority {priority}"),
            )
            .map_err(|fault| fault.hint("choose one with --priority"))?;
        match running {
            Some(running) if running == built_in => {}
            Some(running) => {
                plain_note!(
                    "▲ kept       the priority {running} that Kong runs; \
                     the executable says {built_in} (--priority {built_in})"
                );
                options.override_priority(running);
            }
            None => plain_note!(
                "▲ kctl cannot see the priority that Kong runs; it will be {built_in} (--priority)"
            ),
        }
        Ok(())
    }

    pub(super) fn keep_args(&self, options: &mut ServerOptions) -> Result<(), Fault> {
        if options.args.is_some() || self.servers.is_empty() {
            return Ok(());
        }
        self.ensure_no_masked_args()?;

        let running = self
            .find_common(read_complete_args, |args| {
                format!("the arguments [{}]", join_args(args))
            })
            .map_err(|fault| fault.hint("choose them with --server-args"))?;
        match running {
            Some(args) if args.is_empty() => {}
            Some(args) => {
                plain_note!("✔ kept       the arguments of the running server");
                options.override_args(args);
            }
            None => plain_note!(
                "▲ kctl cannot see the arguments of the present server; \
                 it will have none (--server-args)"
            ),
        }
        Ok(())
    }

    fn ensure_no_masked_args(&self) -> Result<(), Fault> {
        let plugin = &self.package.plugin;
        let with_secret = self
            .servers
            .iter()
            .find(|(_, server)| has_masked_args(server));
        if let Some((node, server)) = with_secret {
            let message = format!(
                "the server of {plugin} on node {node} has arguments that may be secret: {}",
                server.args.join(" ")
            );
            return Err(Fault::new(Code::PLUGIN_NOT_OURS, message).hint(format!(
                "give them with --server-args, which stores them in the release; \
                 a secret belongs in the agent's [kong.server_env.{plugin}]"
            )));
        }
        Ok(())
    }

    /// Reads one option from every server. Returns `None` if no node reports it, and fails if two
    /// nodes report different values.
    fn find_common<T: PartialEq>(
        &self,
        read: impl Fn(&FoundServerView) -> Option<T>,
        describe: impl Fn(&T) -> String,
    ) -> Result<Option<T>, Fault> {
        let mut values = self
            .servers
            .iter()
            .filter_map(|(node, server)| Some((node, read(server)?)));
        let Some((first_node, first)) = values.next() else {
            return Ok(None);
        };
        let Some((other_node, other)) = values.find(|(_, value)| *value != first) else {
            return Ok(Some(first));
        };
        let message = format!(
            "{} has {} on node {first_node}, but {} on node {other_node}",
            self.package.plugin,
            describe(&first),
            describe(&other)
        );
        Err(Fault::new(Code::PLUGIN_NOT_OURS, message))
    }

    pub(super) fn print_warnings(&self) {
        let mut warnings = Vec::new();
        for (node, server) in &self.servers {
            warnings.extend(
                server
                    .warnings
                    .iter()
                    .map(|warning| (ReportLine::new(Mark::Warning, warning), (*node).to_owned())),
            );
        }
        for warning in merge_lines(warnings, self.servers.len()) {
            plain_note!("{warning}");
        }
    }
}

/// `None` if the agent has masked them, or could not find them.
fn read_complete_args(server: &FoundServerView) -> Option<Vec<String>> {
    server.has_all_args.then(|| server.args.clone())
}

/// Whether the agent has hidden arguments that look secret.
fn has_masked_args(server: &FoundServerView) -> bool {
    !server.has_all_args && !server.args.is_empty()
}
