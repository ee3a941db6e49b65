//! `kctl plugin lint --installed`: checks the cluster's plugins for the next version of Kong.

use std::collections::{BTreeMap, BTreeSet};

use kctl_package::Package;
use kctl_shared::attention::names;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::PluginName;
use kctl_shared::node_state::NodeState;
use kctl_shared::proto::v1::{FoundPluginView, NodeView, PluginView};
use kctl_shared::spec::{KongState, Stage};
use serde::Serialize;

use crate::cli::{Format, LintArgs};
use crate::command_context::CommandContext;
use crate::commands::plugin::release;
use crate::fail::{CliError, Outcome};
use crate::lint::{self, KongTarget, LintReport, UpgradeCheck, Verdict};
use crate::query::{all_nodes, all_plugins};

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

pub async fn run(ctx: &CommandContext, args: &LintArgs) -> Outcome {
    let group = args.cluster.group.as_deref();
    let name = args.source.name.as_deref();
    let mut plugins = all_plugins(&ctx.client).await?;
    let mut nodes = all_nodes(ctx).await?;
    plugins.retain(|plugin| group.is_none_or(|group| plugin.group == group));
    nodes.retain(|node| group.is_none_or(|group| node.group == group));
    let groups: BTreeSet<&str> = plugins
        .iter()
        .map(|p| p.group.as_str())
        .chain(nodes.iter().map(|n| n.group.as_str()))
        .collect();
    if let (Some(group), true) = (group, groups.is_empty()) {
        let message = format!("there is no group {group} with nodes or plugins");
        return Err(Fault::new(Code::GROUP_NOT_FOUND, message)
            .hint("kctl group list")
            .into());
    }

    let check = UpgradeCheck {
        target: args.judge.kong.unwrap_or_default(),
        policies: &args.judge.policy,
    };
    let mut reports = Vec::new();
    for group in &groups {
        let nodes: Vec<&NodeView> = nodes.iter().filter(|node| node.group == *group).collect();
        let releases = releases(
            ctx,
            plugins.iter().filter(|plugin| plugin.group == *group),
            &nodes,
        )
        .await?;
        let packages: Vec<&Package> = releases.iter().map(|release| &release.package).collect();
        for release in &releases {
            if name.is_none_or(|name| release.package.plugin.as_str() == name) {
                let report =
                    check.release(&release.package, release.running(check.target), &packages)?;
                reports.push(InstalledReport {
                    group,
                    nodes: ids(&release.nodes),
                    report,
                });
            }
        }
        reports.extend(
            unmanaged(check, group, &nodes).filter(|r| name.is_none_or(|n| r.report.plugin == n)),
        );
    }
    if let (Some(name), true) = (name, reports.is_empty()) {
        let message = format!("{name} is not installed");
        return Err(Fault::new(Code::PLUGIN_NOT_INSTALLED, message)
            .hint("kctl plugin list")
            .into());
    }

    let silent: Vec<&NodeView> = nodes.iter().filter(|node| is_silent(node)).collect();
    if !silent.is_empty() {
        let silent = names(&ids(&silent));
        eprintln!(
            "▲ {silent}: no recent report, so plugins that were installed by hand may be missing here"
        );
    }
    let bare: Vec<LintReport> = reports
        .iter()
        .map(|installed| installed.report.clone())
        .collect();
    match ctx.printer.format {
        Format::Sarif => ctx.printer.text(&format!("{:#}\n", lint::sarif(&bare)))?,
        Format::Table | Format::Wide => {
            let notes = args.notes || ctx.printer.format == Format::Wide;
            let text = human(&reports, groups.len() > 1, notes);
            ctx.printer.text(&format!(
                "{text}{}\n",
                summary(&bare, check.target, silent.is_empty())
            ))?;
        }
        _ => ctx.printer.many(
            &reports,
            |installed| installed.report.plugin.clone(),
            |_| Vec::new(),
        )?,
    }
    if bare.iter().any(|report| report.errors > 0) {
        Err(CliError::Findings)
    } else {
        Ok(())
    }
}

impl Release<'_> {
    /// The oldest version of Kong besides `target` that runs this release.
    fn running(&self, target: KongTarget) -> Option<KongTarget> {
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

/// Downloads the releases of a group. A plugin has several releases while a rollout runs, or if it missed nodes.
async fn releases<'a>(
    ctx: &CommandContext,
    plugins: impl Iterator<Item = &'a PluginView>,
    nodes: &[&'a NodeView],
) -> Result<Vec<Release<'a>>, Fault> {
    let mut found: BTreeMap<(&str, &str), (&str, Vec<&NodeView>)> = BTreeMap::new();
    for plugin in plugins {
        found.insert(
            (&plugin.name, &plugin.digest),
            (&plugin.version, Vec::new()),
        );
    }
    for node in nodes {
        for plugin in node
            .plugins
            .iter()
            .filter(|plugin| plugin.stage == Stage::Enabled)
        {
            found
                .entry((&plugin.name, &plugin.digest))
                .or_insert((&plugin.version, Vec::new()))
                .1
                .push(node);
        }
    }

    let mut releases = Vec::new();
    for ((_, digest), (version, nodes)) in found
        .into_iter()
        .filter(|((_, digest), _)| !digest.is_empty())
    {
        releases.push(Release {
            package: release::download(&ctx.client, digest, version).await?,
            nodes,
        });
    }
    Ok(releases)
}

/// Reports for the plugins that nodes list, but whose files the cluster does not have.
fn unmanaged<'a>(
    check: UpgradeCheck<'_>,
    group: &'a str,
    nodes: &[&'a NodeView],
) -> impl Iterator<Item = InstalledReport<'a>> {
    let mut found: BTreeMap<&str, (&FoundPluginView, Vec<&str>)> = BTreeMap::new();
    for node in nodes {
        for plugin in &node.found {
            found
                .entry(&plugin.name)
                .or_insert((plugin, Vec::new()))
                .1
                .push(&node.id);
        }
    }

    found.into_iter().filter_map(move |(name, (plugin, nodes))| {
        let why = format!("kctl does not manage {name} on {}, and so cannot check it", names(&nodes));
        let help = format!(
            "let kctl manage it: kctl node adopt {} {name}; or check its source: kctl plugin lint DIRECTORY --kong {}",
            nodes.first()?,
            check.target
        );
        let help = if plugin.external { "a plugin server runs it; try it on a test node".to_owned() } else { help };
        let report = check.unchecked(&PluginName::parse(name).ok()?, &plugin.version, why, help);
        Some(InstalledReport { group, nodes, report })
    })
}

fn ids<'a>(nodes: &[&'a NodeView]) -> Vec<&'a str> {
    nodes.iter().map(|node| node.id.as_str()).collect()
}

/// Whether the node's list of plugins is unknown or out of date.
fn is_silent(node: &NodeView) -> bool {
    node.kong_state.is_empty()
        || matches!(
            NodeState::parse(&node.state),
            NodeState::Lost | NodeState::Suspect
        )
}

fn human(reports: &[InstalledReport<'_>], with_groups: bool, notes: bool) -> String {
    let mut out = String::new();
    for of_group in reports.chunk_by(|a, b| a.group == b.group) {
        if with_groups {
            out.push_str(&format!("GROUP {}\n", of_group[0].group));
        }
        out.extend(
            of_group
                .iter()
                .map(|installed| lint::human(std::slice::from_ref(&installed.report), notes)),
        );
        out.push('\n');
    }
    out
}

/// The last line. It has a ✔ only if nothing is broken or left open.
fn summary(reports: &[LintReport], target: KongTarget, all_nodes_report: bool) -> String {
    let with = |verdicts: &[Verdict]| {
        let matching = reports
            .iter()
            .filter(|report| verdicts.contains(&report.verdict));
        let plugins: BTreeSet<&str> = matching.map(|report| report.plugin.as_str()).collect();
        (!plugins.is_empty()).then(|| plugins.into_iter().collect::<Vec<_>>().join(", "))
    };

    match (
        with(&[Verdict::Refused]),
        with(&[
            Verdict::Uncertain,
            Verdict::Unchecked,
            Verdict::LoadsWithNeeds,
        ]),
    ) {
        (Some(broken), None) => format!("✖ fix before the upgrade to Kong {target}: {broken}"),
        (Some(broken), Some(open)) => {
            format!(
                "✖ fix before the upgrade to Kong {target}: {broken}; kctl cannot tell for {open}"
            )
        }
        (None, Some(open)) => {
            format!("? no errors for Kong {target}, but kctl cannot tell for {open}")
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
