//! `kctl plugin diff`: compares a source with a release of the cluster.

use kctl_client::request::group_name;
use kctl_client::{CliError, CommandContext, CommandOutcome, release};
use kctl_install::catalogue;
use kctl_install::instances::keep_priority;
use kctl_install::release_diff::compare;
use kctl_install::resolve::resolve;
use kctl_install::source::InstallDestination;
use kctl_install::source::args::SourceArgs;
use kctl_lint::instance::InstanceEdits;
use kctl_package::{LoadedPackage, Package};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use crate::cli::{ClusterReleaseArgs, PluginDiffArgs};

pub(crate) async fn run(ctx: &CommandContext, args: PluginDiffArgs) -> CommandOutcome {
    let ClusterReleaseArgs { release, group } = &args.installed;
    let release = catalogue::find(ctx, release, group.as_deref()).await?;
    let old = release::download(&ctx.client, &release.digest, &release.version).await?;
    let group = group_name(group.as_deref().unwrap_or_default());
    let destination = InstallDestination {
        cluster: Some((ctx, group)),
        kong: None,
        may_ask: false,
    };
    let new = pack_as_upgrade(args.source, &destination, &old).await?;

    let diff = compare(&old.into(), &new)?;
    if ctx.printer.is_table() {
        // Source code keeps its lines.
        ctx.printer.print_text(&diff.render())?;
    } else {
        ctx.printer
            .print_data(&diff, &format!("plugin/{}", diff.plugin), String::new)?;
    }
    if args.exit_code && diff.differs {
        // This prints nothing more, and ends with exit code 2.
        Err(CliError::ProblemsFound { errors: false })
    } else {
        Ok(())
    }
}

/// Packs the source as an upgrade of `old` would.
async fn pack_as_upgrade(
    mut source: SourceArgs,
    destination: &InstallDestination<'_>,
    old: &Package,
) -> CommandOutcome<LoadedPackage> {
    let name = old.plugin.as_str();
    // An instance is a renamed copy of another plugin, made with `--as`.
    let hint = match InstanceEdits::of(old).original {
        Some(original) => format!("{name} is an instance of {original}: add --as {name}"),
        None => format!("give the sources of {name}"),
    };
    // Without `--as`, the plugin in the source must have the name of the installed one.
    if source.instance.is_none() {
        source.name.get_or_insert_with(|| name.to_owned());
    }

    // With this, `resolve` returns exactly one plugin, or an error that names the command.
    let single_plugin_command = Some("diff");
    let plugin = match resolve(source.request()?, destination, single_plugin_command).await {
        Err(CliError::Fault(fault)) if fault.code == Code::NAME_MISMATCH => {
            return Err(fault.hint(hint).into());
        }
        resolved => {
            let (mut plugins, _lock) = resolved?;
            plugins.remove(0)
        }
    };
    if plugin.loaded.package.plugin != old.plugin {
        let message = format!(
            "the source is the plugin {}, not {name}",
            plugin.loaded.package.plugin
        );
        return Err(Fault::new(Code::NAME_MISMATCH, message).hint(hint).into());
    }
    // An upgrade inherits the priority that the user gave the installed release.
    Ok(keep_priority(&plugin.source, plugin.loaded, old)?)
}
