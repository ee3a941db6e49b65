//! The second step of an install: finds what Kong or the control plane would reject, before anything is uploaded.

use kctl_package::{KnownKong, LoadedPackage, OtherRelease, Package, clashes};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::plural;
use kctl_shared::proto::v1::PluginView;
use kctl_shared::spec::Architecture;

use super::{InstallOptions, ResolvedPlugin, instances};
use crate::command_context::CommandContext;
use crate::commands::plugin::change::group_name;
use crate::commands::plugin::{sign, source};
use crate::fail::Outcome;
use crate::instance::Changes;
use crate::lint::KongTarget as Kong;
use crate::output::lines;
use crate::query::{group_kongs, group_nodes, group_plugins};

pub struct CheckedPlugin {
    pub package: Package,
    /// Empty if the plugin has none.
    pub signature: String,
}

pub async fn check(
    ctx: &CommandContext,
    plugins: Vec<ResolvedPlugin>,
    options: &InstallOptions,
) -> Outcome<Vec<CheckedPlugin>> {
    // What needs no cluster comes first, so that its errors do not wait for a leader.
    let mut signed = Vec::new();
    for ResolvedPlugin { source, loaded, .. } in plugins {
        let mut loaded = instances::as_upgrade(ctx, &source, loaded, &options.request).await?;
        print_contents("packed", &loaded.package);
        let signature = sign::find(options.signature.as_deref(), &source, &loaded.package)?;
        instances::avoid_version_conflict(ctx, &source, &mut loaded.package).await?;
        signed.push((signature, loaded));
    }
    check_for_group(ctx, signed, options).await
}

/// Lints plugins, each with its signature, and compares them with those of the target group.
pub async fn check_for_group(
    ctx: &CommandContext,
    signed: Vec<(String, LoadedPackage)>,
    options: &InstallOptions,
) -> Outcome<Vec<CheckedPlugin>> {
    let group = group_name(&options.request.group);
    let lint = &options.lint;
    let kongs = match lint.kong {
        Some(kong) => vec![kong.into()],
        None if lint.no_lint => Vec::new(),
        None => kongs(ctx, group).await?,
    };
    for (_, loaded) in &signed {
        source::check(loaded, lint, &kongs)?;
    }

    let installed = group_plugins(ctx, group).await?;
    let packages: Vec<&Package> = signed.iter().map(|(_, loaded)| &loaded.package).collect();
    if !lint.no_lint {
        no_clash(&packages, &installed)?;
    }
    for package in packages {
        instances::warn_of_lost_priority(ctx, package, &installed).await;
        let before = installed
            .iter()
            .any(|view| view.name == package.plugin.as_str() && view.set_nginx);
        print_needs(
            package,
            options
                .sets_nginx(package.plugin.as_str())
                .unwrap_or(before),
        )?;
    }

    Ok(signed
        .into_iter()
        .map(|(signature, loaded)| CheckedPlugin {
            package: loaded.package,
            signature,
        })
        .collect())
}

pub fn print_contents(verb: &str, package: &Package) {
    let size: u64 = package
        .files
        .iter()
        .chain(&package.extras)
        .map(|f| f.entry.size)
        .sum();
    eprintln!(
        "✔ {verb:10} {} {}   {}, {:.1} KiB   {}",
        package.plugin,
        package.version,
        plural::count(package.files.len() + package.extras.len(), "file"),
        size as f64 / 1024.0,
        package.digest()
    );
    let architectures = Vec::from_iter(
        package
            .architectures()
            .into_iter()
            .map(Architecture::as_str),
    );
    if !architectures.is_empty() {
        eprintln!("  in Go      for {}", architectures.join(", "));
    }
    eprint!("{}", Changes::of(package));
    eprint!(
        "{}",
        lines(
            "  with       ",
            package.extras.iter().map(|extra| &extra.entry.path)
        )
    );
    eprint!("{}", lines("  left out   ", &package.left_out));
}

/// Finds conflicts among the releases that the group will have, before the upload; the control plane would reject them after it.
pub fn no_clash(packages: &[&Package], installed: &[PluginView]) -> Result<(), Fault> {
    let is_new = |name: &str| {
        packages
            .iter()
            .any(|package| package.plugin.as_str() == name)
    };
    let staying = installed
        .iter()
        .filter(|view| !is_new(&view.name))
        .map(OtherRelease::from);
    let all: Vec<OtherRelease> = packages
        .iter()
        .copied()
        .map(OtherRelease::from)
        .chain(staying)
        .collect();
    let Some(clash) = packages
        .iter()
        .flat_map(|package| clashes(package, &all))
        .next()
    else {
        return Ok(());
    };

    let hint = match is_new(&clash.other) {
        true => "put the same module into both plugins, or into only one of them".into(),
        false => format!(
            "plugins that share a module change it together: add a release of {} with the same module to this command",
            clash.other
        ),
    };
    Err(Fault::new(Code::MODULE_CONFLICT, clash.to_string()).hint(hint))
}

/// Prints the nginx settings that the plugin needs, and who has to set them.
fn print_needs(package: &Package, set: bool) -> Result<(), Fault> {
    let needs = package.nginx()?;
    eprint!("{}", lines("  needs      ", &needs));
    match (needs.is_empty(), set) {
        (true, _) => {}
        (false, true) => eprintln!("  nginx      the agents add missing settings to kong.conf"),
        (false, false) => eprintln!(
            "  nginx      add these settings to kong.conf on every node, or let kctl do it: --set-nginx"
        ),
    }
    Ok(())
}

/// The versions of Kong in the group; the newest known version if no node reports one.
async fn kongs(ctx: &CommandContext, group: &str) -> Outcome<Vec<KnownKong>> {
    let mut found = group_kongs(ctx, group).await?;
    found.sort_by_key(|kong| kong.line);
    found.dedup_by(|a, b| (a.line, &a.shipped.modules) == (b.line, &b.shipped.modules));

    if found.is_empty() {
        let assumed = Kong::default();
        if !group_nodes(ctx, group).await?.is_empty() {
            eprintln!(
                "▲ no node of group {group} has reported its version of Kong, so the linter assumes {assumed}; \
                 name another with --kong"
            );
        }
        found.push(assumed.into());
    }
    Ok(found)
}
