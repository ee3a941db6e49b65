//! `kctl plugin lint --installed`: checks the cluster's plugins for the next version of Kong.
//!
//! It downloads and lints every release that a group runs. Plugins that were installed by hand are
//! reported as unchecked, because the cluster does not have their files.

use std::collections::{BTreeMap, BTreeSet};

use kctl_client::global_flags::OutputFormat;
use kctl_client::query::{all_nodes, all_plugins};
use kctl_client::{CliError, CommandContext, CommandOutcome, plain_note, release};
use kctl_lint::{KongTarget, LintReport, UpgradeCheck, Verdict};
use kctl_package::Package;
use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;
use kctl_protocol::node_state::NodeState;
use kctl_protocol::proto::v1::{FoundPluginView, NodeView, PluginView};
use kctl_protocol::spec::{KongState, Stage};
use serde::Serialize;

use crate::cli::LintArgs;

#[derive(Serialize)]
struct InstalledReport<'a> {
    group: &'a str,
    /// The nodes that run this release, or list this plugin.
    nodes: Vec<&'a str>,
    #[serde(flatten)]
    report: LintReport,
}

/// A release that a group has or that some of its nodes run.
struct Release<'a> {
    package: Package,
    nodes: Vec<&'a NodeView>,
}

pub(crate) async fn run(ctx: &CommandContext, args: &LintArgs) -> CommandOutcome {
    let group = args.cluster.group.as_deref();
    let name = args.source.name.as_deref();
    let mut plugins = all_plugins(&ctx.client).await?;
    let mut nodes = all_nodes(ctx).await?;
    if let Some(group) = group {
        plugins.retain(|plugin| plugin.group == group);
        nodes.retain(|node| node.group == group);
    }
    let groups: BTreeSet<&str> = plugins
        .iter()
        .map(|p| p.group.as_str())
        .chain(nodes.iter().map(|n| n.group.as_str()))
        .collect();
    if let Some(group) = group
        && groups.is_empty()
    {
        let message = format!("there is no group {group} with nodes or plugins");
        return Err(Fault::new(Code::GROUP_NOT_FOUND, message)
            .hint("kctl group list")
            .into());
    }

    let check = UpgradeCheck {
        target: args.linter.kong.unwrap_or_default(),
        policies: &args.linter.policy,
    };
    let mut reports = Vec::new();
    for group in &groups {
        reports.extend(check_group(ctx, check, group, &plugins, &nodes, name).await?);
    }
    if let Some(name) = name
        && reports.is_empty()
    {
        let message = format!("{name} is not installed");
        return Err(Fault::new(Code::PLUGIN_NOT_INSTALLED, message)
            .hint("kctl plugin list")
            .into());
    }

    print_reports(ctx, args, &reports, &nodes, groups.len())
}

/// Reports on the managed and the unmanaged plugins of one group, or on `only_plugin`.
async fn check_group<'a>(
    ctx: &CommandContext,
    check: UpgradeCheck<'_>,
    group: &'a str,
    plugins: &'a [PluginView],
    nodes: &'a [NodeView],
    only_plugin: Option<&str>,
) -> CommandOutcome<Vec<InstalledReport<'a>>> {
    let group_plugins = plugins.iter().filter(|plugin| plugin.group == group);
    let group_nodes: Vec<&NodeView> = nodes.iter().filter(|node| node.group == group).collect();
    let releases = download_releases(ctx, group_plugins, &group_nodes).await?;
    let mut reports = check_releases(check, group, &releases, only_plugin)?;

    let mut unmanaged = report_unmanaged_plugins(check, group, &group_nodes);
    if let Some(name) = only_plugin {
        unmanaged.retain(|entry| entry.report.plugin == name);
    }
    reports.extend(unmanaged);
    Ok(reports)
}

/// Lints the releases of a group, or only those of `only_plugin`.
fn check_releases<'a>(
    check: UpgradeCheck<'_>,
    group: &'a str,
    releases: &[Release<'a>],
    only_plugin: Option<&str>,
) -> CommandOutcome<Vec<InstalledReport<'a>>> {
    // A plugin may require the modules of any other plugin in its group.
    let packages: Vec<&Package> = releases.iter().map(|release| &release.package).collect();
    let mut reports = Vec::new();
    for release in releases {
        if only_plugin.is_some_and(|name| release.package.plugin.as_str() != name) {
            continue;
        }
        let current_kong = release.find_current_kong(check.target);
        reports.push(InstalledReport {
            group,
            nodes: ids(&release.nodes),
            report: check.check_release(&release.package, current_kong, &packages)?,
        });
    }
    Ok(reports)
}

/// Prints the reports, and fails if one has an error.
fn print_reports(
    ctx: &CommandContext,
    args: &LintArgs,
    reports: &[InstalledReport<'_>],
    nodes: &[NodeView],
    group_count: usize,
) -> CommandOutcome {
    let silent_nodes: Vec<&NodeView> = nodes.iter().filter(|node| is_silent(node)).collect();
    if !silent_nodes.is_empty() {
        let silent_nodes = join_names(&ids(&silent_nodes));
        plain_note!(
            "▲ {silent_nodes}: no recent report, \
             so plugins that were installed by hand may be missing here"
        );
    }

    let lint_reports: Vec<LintReport> = reports
        .iter()
        .map(|installed| installed.report.clone())
        .collect();
    match ctx.printer.format {
        OutputFormat::Sarif => ctx
            .printer
            .print_text(&format!("{:#}\n", kctl_lint::render_sarif(&lint_reports)))?,
        OutputFormat::Table | OutputFormat::Wide => {
            let notes = args.notes || ctx.printer.format == OutputFormat::Wide;
            let with_groups = group_count > 1;
            let text = render_text(reports, with_groups, notes);
            let target = args.linter.kong.unwrap_or_default();
            let all_nodes_report = silent_nodes.is_empty();
            let last_line = summarize(&lint_reports, target, all_nodes_report);
            ctx.printer.print_text(&format!("{text}{last_line}\n"))?;
        }
        // Tables are handled above, so the closure for them returns nothing.
        _ => ctx.printer.print_list(
            reports,
            |installed| installed.report.plugin.clone(),
            |_| Vec::new(),
        )?,
    }
    if lint_reports.iter().any(|report| report.errors > 0) {
        Err(CliError::LintErrors)
    } else {
        Ok(())
    }
}

impl Release<'_> {
    /// The version of Kong that the upgrade to `target` starts from. If the nodes with this release
    /// run several other versions, it is the oldest.
    fn find_current_kong(&self, target: KongTarget) -> Option<KongTarget> {
        let running = self
            .nodes
            .iter()
            .filter(|node| node.kong_state == KongState::Running);
        let versions = running.filter_map(|node| KongTarget::parse(&node.kong_version).ok());
        versions
            .filter(|version| *version != target)
            .min_by_key(|version| version.number())
    }
}

/// A release that is yet to be downloaded, and the nodes that run it.
struct ReleaseUse<'a> {
    version: &'a str,
    nodes: Vec<&'a NodeView>,
}

impl<'a> ReleaseUse<'a> {
    fn new(version: &'a str) -> Self {
        let nodes = Vec::new();
        Self { version, nodes }
    }
}

/// Downloads the releases of a group. A plugin has several releases while a rollout runs, or if it
/// missed nodes.
async fn download_releases<'a>(
    ctx: &CommandContext,
    plugins: impl Iterator<Item = &'a PluginView>,
    nodes: &[&'a NodeView],
) -> Result<Vec<Release<'a>>, Fault> {
    // The key is the plugin's name and the release's digest. A release of the group counts even
    // if no node runs it yet.
    let mut in_use: BTreeMap<(&str, &str), ReleaseUse<'_>> = BTreeMap::new();
    for plugin in plugins {
        let unused = ReleaseUse::new(&plugin.version);
        in_use.insert((&plugin.name, &plugin.digest), unused);
    }
    for &node in nodes {
        for plugin in &node.plugins {
            if plugin.stage == Stage::Enabled {
                let entry = in_use.entry((&plugin.name, &plugin.digest));
                let release = entry.or_insert(ReleaseUse::new(&plugin.version));
                release.nodes.push(node);
            }
        }
    }

    let mut releases = Vec::new();
    for ((_name, digest), ReleaseUse { version, nodes }) in in_use {
        // Without a digest, the plugin has no release to download.
        if digest.is_empty() {
            continue;
        }
        releases.push(Release {
            package: release::download(&ctx.client, digest, version).await?,
            nodes,
        });
    }
    Ok(releases)
}

/// Reports for the plugins that nodes list, but whose files the cluster does not have.
fn report_unmanaged_plugins<'a>(
    check: UpgradeCheck<'_>,
    group: &'a str,
    nodes: &[&'a NodeView],
) -> Vec<InstalledReport<'a>> {
    // `node.found` lists a node's unmanaged plugins. Keep the first description of each plugin, and
    // the ids of all nodes that have it.
    let mut plugins_by_name: BTreeMap<&str, (&FoundPluginView, Vec<&str>)> = BTreeMap::new();
    for node in nodes {
        for plugin in &node.found {
            let (_, node_ids) = plugins_by_name
                .entry(&plugin.name)
                .or_insert((plugin, Vec::new()));
            node_ids.push(&node.id);
        }
    }

    let mut reports = Vec::new();
    for (name, (plugin, nodes)) in plugins_by_name {
        // A report needs a name that kctl could manage.
        let Ok(plugin_name) = PluginName::parse(name) else {
            continue;
        };
        let why = format!(
            "kctl does not manage {name} on {}, and so cannot check it",
            join_names(&nodes)
        );
        let help = if plugin.external {
            "a plugin server runs it; try it on a test node".to_owned()
        } else {
            format!(
                "let kctl manage it: kctl node adopt {} {name}; or check its source: \
                 kctl plugin lint DIRECTORY --kong {}",
                nodes[0], check.target
            )
        };
        let report = check.report_unchecked(&plugin_name, &plugin.version, why, help);
        reports.push(InstalledReport {
            group,
            nodes,
            report,
        });
    }
    reports
}

fn ids<'a>(nodes: &[&'a NodeView]) -> Vec<&'a str> {
    nodes.iter().map(|node| node.id.as_str()).collect()
}

/// Whether the node's list of plugins is unknown or out of date: it has not reported its Kong yet,
/// or has missed heartbeats (`Suspect`, and later `Lost`).
fn is_silent(node: &NodeView) -> bool {
    node.kong_state.is_empty()
        || matches!(
            NodeState::parse(&node.state),
            NodeState::Lost | NodeState::Suspect
        )
}

fn render_text(reports: &[InstalledReport<'_>], with_groups: bool, notes: bool) -> String {
    let mut out = String::new();
    // `run` collects the reports group by group.
    for group_reports in reports.chunk_by(|a, b| a.group == b.group) {
        if with_groups {
            out.push_str(&format!("GROUP {}\n", group_reports[0].group));
        }
        out.extend(group_reports.iter().map(|installed| {
            kctl_lint::render_text(std::slice::from_ref(&installed.report), notes)
        }));
        out.push('\n');
    }
    out
}

/// The last line. It has a ✔ only if nothing is broken or left open.
fn summarize(reports: &[LintReport], target: KongTarget, all_nodes_report: bool) -> String {
    let list_plugins_with = |verdicts: &[Verdict]| {
        let matching = reports
            .iter()
            .filter(|report| verdicts.contains(&report.verdict));
        let plugins: BTreeSet<&str> = matching.map(|report| report.plugin.as_str()).collect();
        (!plugins.is_empty()).then(|| plugins.into_iter().collect::<Vec<_>>().join(", "))
    };

    let broken = list_plugins_with(&[Verdict::Refused]);
    let undecided = list_plugins_with(&[
        Verdict::Uncertain,
        Verdict::Unchecked,
        // It loads only if the node has certain modules.
        Verdict::LoadsWithNeeds,
    ]);
    match (broken, undecided) {
        (Some(broken), None) => format!("✖ fix before the upgrade to Kong {target}: {broken}"),
        (Some(broken), Some(undecided)) => {
            format!(
                "✖ fix before the upgrade to Kong {target}: {broken}; \
                 kctl cannot tell for {undecided}"
            )
        }
        (None, Some(undecided)) => {
            format!("? no errors for Kong {target}, but kctl cannot tell for {undecided}")
        }
        (None, None) if !all_nodes_report => {
            format!("? no errors for Kong {target}, but not all nodes report")
        }
        (None, None) if reports.is_empty() => {
            "✔ no plugins are installed besides Kong's own".to_owned()
        }
        (None, None) => {
            format!("✔ the linter finds no errors for Kong {target} in the installed plugins")
        }
    }
}
