//! The second step of an install: finds what Kong or the control plane would reject, before
//! anything is uploaded.

use kctl_client::options::LintPolicyArgs;
use kctl_client::output::{detail, prefix_lines, print_to_stderr};
use kctl_client::progress::show_new_lines;
use kctl_client::query::{group_kongs, group_nodes, group_plugins};
use kctl_client::request::group_name;
use kctl_client::{CliError, CommandContext, CommandOutcome, plain_note};
use kctl_lint::instance::InstanceEdits;
use kctl_lint::{KongTarget, LintReport, Severity};
use kctl_package::go::ServerOptions;
use kctl_package::{KnownKong, LoadedPackage, OtherRelease, Package, find_clashes, vault};
use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::plural;
use kctl_protocol::proto::v1::{InstallRequest, NodeView, PluginView};
use kctl_protocol::report::{Mark, ReportDetail, ReportLine, merge_lines};
use kctl_protocol::spec::{Architecture, SERVER_FILE};

use crate::options::InstallOptions;
use crate::reproduce::record_source;
use crate::resolve::ResolvedPlugin;
use crate::signature::find_signature;
use crate::{catalogue, go_server, instances, libraries, source};

/// A packed plugin that is not yet checked against its target group.
#[derive(Debug)]
pub struct PackedPlugin {
    pub loaded: LoadedPackage,
    /// Empty if the plugin has none.
    pub signature: String,
}

#[derive(Clone, Debug)]
pub struct CheckedPlugin {
    pub package: Package,
    /// Empty if the plugin has none.
    pub signature: String,
}

impl CheckedPlugin {
    pub fn name(&self) -> String {
        self.package.plugin.to_string()
    }
}

/// Gives each plugin its final files and version, prints its summary, and finds its signature.
pub async fn prepare(
    ctx: &CommandContext,
    plugins: Vec<ResolvedPlugin>,
    options: &InstallOptions,
) -> CommandOutcome<Vec<PackedPlugin>> {
    let mut candidates = Vec::new();
    for ResolvedPlugin { source, loaded } in plugins {
        let mut loaded =
            instances::prepare_instance_upgrade(ctx, &source, loaded, &options.request).await?;
        loaded.package =
            libraries::drop_unwanted_loaders(ctx, loaded.package, &options.request).await?;

        // A plugin in Go keeps the installed server options that its sources do not set.
        let options_in_sources = ServerOptions::of(&loaded.package);
        loaded.package = go_server::keep_options(ctx, loaded.package, &options.request).await?;
        // A version from `--as-version` stays as the user gave it.
        if source.options.choice.as_version.is_none() {
            catalogue::keep_unrevised_version(ctx, &mut loaded.package).await;
        }
        let package = &loaded.package;

        print_special_contents(package);
        // A signature of the sources does not cover kept options, so the error mentions them.
        let signature =
            find_signature(options.signature.as_deref(), &source, package).map_err(|error| {
                go_server::explain_signature_error(error, &options_in_sources, package)
            })?;
        // This may add a suffix to the version. The signature names only the plugin and its digest.
        instances::avoid_version_conflict(ctx, &source, &mut loaded.package).await?;
        // After a failed rehearsal, kctl suggests a `kctl plugin try` of this source.
        record_source(&source, &loaded.package);
        candidates.push(PackedPlugin { loaded, signature });
    }
    Ok(candidates)
}

/// Lints the plugins, and compares them with those of the target group.
pub async fn check_for_group(
    ctx: &CommandContext,
    candidates: Vec<PackedPlugin>,
    options: &InstallOptions,
) -> CommandOutcome<Vec<CheckedPlugin>> {
    let group = group_name(&options.request.group);
    let lint = &options.lint;
    lint_candidates(ctx, &candidates, lint, group).await?;

    let installed = group_plugins(ctx, group).await?;
    let packages: Vec<&Package> = candidates
        .iter()
        .map(|candidate| &candidate.loaded.package)
        .collect();
    if !lint.no_lint {
        ensure_no_clash(&packages, &installed)?;
    }
    for package in packages {
        libraries::ensure_libraries_fit(ctx, package, &options.request).await?;
        instances::warn_of_lost_priority(ctx, package, &installed).await;
        let agents_set_them = do_agents_set_nginx(package.plugin.as_str(), options, &installed);
        print_nginx_settings(package, agents_set_them)?;
    }

    Ok(candidates
        .into_iter()
        .map(|PackedPlugin { loaded, signature }| CheckedPlugin {
            package: loaded.package,
            signature,
        })
        .collect())
}

/// Lints each plugin for the group's versions of Kong, and prints the results.
async fn lint_candidates(
    ctx: &CommandContext,
    candidates: &[PackedPlugin],
    lint: &LintPolicyArgs,
    group: &str,
) -> CommandOutcome {
    let kongs = match lint.kong {
        Some(kong) => vec![kong.into()],
        // No version of Kong is needed, so do not ask the cluster for them.
        None if lint.no_lint => Vec::new(),
        None => find_kongs_to_lint_for(ctx, group).await?,
    };
    let mut summaries = Vec::new();
    for PackedPlugin { loaded, .. } in candidates {
        let reports = match source::lint_silently(loaded, lint, &kongs) {
            // With several plugins, the error must say which one has failed.
            Err(CliError::Fault(mut fault)) if candidates.len() > 1 => {
                fault.message = format!("{}: {}", loaded.package.plugin, fault.message);
                return Err(fault.into());
            }
            outcome => outcome?,
        };
        let lines = reports.iter().filter_map(describe_lint);
        summaries.extend(lines.map(|line| (line, loaded.package.plugin.to_string())));
    }
    show_new_lines(merge_lines(summaries, candidates.len()).into());
    Ok(())
}

/// A line with the first warning. A clean result gets a line only with `-v`.
fn describe_lint(report: &LintReport) -> Option<ReportLine> {
    let Some(first) = report
        .findings
        .iter()
        .find(|finding| finding.severity >= Severity::Warning)
    else {
        return (detail() == ReportDetail::Full)
            .then(|| ReportLine::new(Mark::Success, format!("lint: {}", report.summary())));
    };
    let more = match report.warnings {
        0 | 1 => String::new(),
        warnings => format!(" (and {} more)", warnings - 1),
    };
    Some(ReportLine::new(
        Mark::Warning,
        format!("lint: {}{more}", first.message),
    ))
}

/// The nodes that the request installs on.
pub(crate) async fn target_nodes(
    ctx: &CommandContext,
    request: &InstallRequest,
) -> Result<Vec<NodeView>, Fault> {
    let mut nodes = group_nodes(ctx, group_name(&request.group)).await?;
    if let Some(target) = request.target.as_ref().filter(|target| !target.all_nodes) {
        nodes.retain(|node| target.nodes.contains(&node.id));
    }
    Ok(nodes)
}

/// Prints a summary of the package on standard error, after a `verb` such as "packed".
pub fn print_contents(verb: &str, package: &Package) {
    let size: u64 = package
        .files
        .iter()
        .chain(&package.extras)
        .map(|f| f.entry.size)
        .sum();
    plain_note!(
        "✔ {verb:10} {} {}   {}, {:.1} KiB   {}",
        package.plugin,
        package.version,
        plural::count(package.files.len() + package.extras.len(), "file"),
        size as f64 / 1024.0,
        package.digest()
    );
    print_to_stderr(&describe_special_contents(package));
}

/// Like [`print_contents`], but prints nothing for an ordinary package without `-v`.
fn print_special_contents(package: &Package) {
    if detail() == ReportDetail::Full {
        print_contents("packed", package);
        return;
    }
    let details = describe_special_contents(package);
    if !details.is_empty() {
        plain_note!("· {} {}", package.plugin, package.version);
        print_to_stderr(&details);
    }
}

/// Lines about what a package has or lacks, besides a plugin's own Lua files.
fn describe_special_contents(package: &Package) -> String {
    let mut text = describe_go_server(package);
    // What `--as` and `--priority` have changed.
    text += &InstanceEdits::of(package).to_string();
    text += &prefix_lines(
        "  with       ",
        package.extras.iter().map(|extra| &extra.entry.path),
    );
    text += &prefix_lines("  left out   ", &package.left_out);
    if !package.runtime().is_lua() && !package.left_out.is_empty() {
        text += &format!(
            "  to pack data files, name their directory; `files` in its {SERVER_FILE} lists more\n"
        );
    }
    text + &describe_custom_vaults(package)
}

/// Empty for a plugin in Lua.
fn describe_go_server(package: &Package) -> String {
    let mut text = String::new();
    let architectures = Vec::from_iter(
        package
            .architectures()
            .into_iter()
            .map(Architecture::as_str),
    );
    if !architectures.is_empty() {
        text += &format!("  in Go      for {}\n", architectures.join(", "));
        let server = ServerOptions::of(package);
        text += &prefix_lines("  priority   ", server.priority);
        if !server.args().is_empty() {
            text += &format!("  arguments  {}\n", go_server::join_args(server.args()));
        }
        if !server.files.is_empty() {
            text += &format!("  data       {}\n", join_names(&server.files));
        }
    }
    text
}

fn describe_custom_vaults(package: &Package) -> String {
    let mut text = String::new();
    let extras = package.extras.iter().map(|extra| &extra.entry.path);
    for name in extras
        .chain(&package.left_out)
        .filter_map(|path| vault::name_in_path(path))
    {
        text += &format!(
            "▲ {name} is a custom vault, which kctl does not enable; Kong needs its files, \
             and `vaults = bundled,{name}` (KONG_VAULTS)\n"
        );
    }
    text
}

/// Fails if two releases that the group will have bring different files for the same Lua module.
/// The control plane would reject that too, but only after the upload.
pub fn ensure_no_clash(packages: &[&Package], installed: &[PluginView]) -> Result<(), Fault> {
    let is_being_installed = |name: &str| {
        packages
            .iter()
            .any(|package| package.plugin.as_str() == name)
    };
    let kept_releases = installed
        .iter()
        .filter(|view| !is_being_installed(&view.name))
        .map(OtherRelease::from);
    let releases: Vec<OtherRelease> = packages
        .iter()
        .copied()
        .map(OtherRelease::from)
        .chain(kept_releases)
        .collect();
    let Some(clash) = packages
        .iter()
        .flat_map(|package| find_clashes(package, &releases))
        .next()
    else {
        return Ok(());
    };

    let hint = match is_being_installed(&clash.other) {
        true => "put the same module into both plugins, or into only one of them".into(),
        false => format!(
            "plugins that share a module change it together: \
             add a release of {} with the same module to this command",
            clash.other
        ),
    };
    Err(Fault::new(Code::MODULE_CONFLICT, clash.to_string()).hint(hint))
}

/// Whether the agents write the plugin's nginx settings to kong.conf. Unless the command decides
/// that, the choice for the installed release stays.
fn do_agents_set_nginx(plugin: &str, options: &InstallOptions, installed: &[PluginView]) -> bool {
    match options.sets_nginx(plugin) {
        Some(choice) => choice,
        None => installed
            .iter()
            .any(|view| view.name == plugin && view.set_nginx),
    }
}

/// Prints the nginx settings that the plugin needs, and who has to set them.
fn print_nginx_settings(package: &Package, agents_set_them: bool) -> Result<(), Fault> {
    let needs = package.nginx_settings()?;
    print_to_stderr(&prefix_lines("  needs      ", &needs));
    if needs.is_empty() {
        return Ok(());
    }
    if agents_set_them {
        plain_note!("  nginx      the agents add missing settings to kong.conf");
    } else {
        plain_note!(
            "  nginx      add these settings to kong.conf on every node, \
             or let kctl do it: --set-nginx"
        );
    }
    Ok(())
}

/// The versions of Kong in the group; the newest known version if no node reports one.
pub async fn find_kongs_to_lint_for(
    ctx: &CommandContext,
    group: &str,
) -> CommandOutcome<Vec<KnownKong>> {
    let mut kongs = group_kongs(ctx, group).await?;
    // Kongs of one release `line`, such as 3.9, with the same modules give the same findings.
    kongs.sort_by_key(|kong| kong.line);
    kongs.dedup_by(|a, b| (a.line, &a.shipped.modules) == (b.line, &b.shipped.modules));

    if kongs.is_empty() {
        let assumed = KongTarget::default();
        if !group_nodes(ctx, group).await?.is_empty() {
            plain_note!(
                "▲ no node of group {group} has reported its version of Kong, so the linter \
                 assumes {assumed}; name another with --kong"
            );
        }
        kongs.push(assumed.into());
    }
    Ok(kongs)
}
