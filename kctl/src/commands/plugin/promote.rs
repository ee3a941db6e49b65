//! `kctl plugin promote`: an install whose source is the release that another group runs.
//!
//! It downloads each release from the source group, warns if it does not run well there, and then
//! takes the steps of [`kctl_install::install`] for the target group. In all functions, `source` is
//! the plugin as the source group has it.

use kctl_client::options::value_name;
use kctl_client::output::warn;
use kctl_client::query::{fetch_operations, get_plugin, group_kongs, group_nodes, group_plugins};
use kctl_client::release::{self, ensure_settled};
use kctl_client::request::{build_policy, group_name, parse_target};
use kctl_client::{CliError, CommandContext, CommandOutcome};
use kctl_install::check::{PackedPlugin, check_for_group, print_contents};
use kctl_install::go_server::ensure_options_are_kept;
use kctl_install::install::{follow, start, upload};
use kctl_install::konnect::around_install;
use kctl_install::options::{InstallOptions, parse_method};
use kctl_install::signature::read_signature;
use kctl_install::{catalogue, rehearse};
use kctl_package::{Package, find_shadowed_kong};
use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::operation::Phase;
use kctl_protocol::plural;
use kctl_protocol::proto::v1::{InstallRequest, ListOperationsRequest, OperationView, PluginView};

use crate::cli::PromoteArgs;

pub(crate) async fn run(ctx: &CommandContext, args: PromoteArgs) -> CommandOutcome {
    let wanted: Vec<_> = args
        .releases
        .iter()
        .map(|release| catalogue::split_reference(release))
        .collect::<Result<_, _>>()?;
    if wanted.len() > 1 && args.signature.is_some() {
        let message = "--signature works with one plugin, but the command names several";
        return Err(CliError::usage(
            Code::SEVERAL_PLUGINS,
            message,
            "install the pulled releases, each with its .minisig beside it",
        ));
    }
    let mut options = build_options(&args)?;

    let mut sources = Vec::new();
    let mut candidates = Vec::new();
    for (name, version) in wanted {
        let source = get_plugin(ctx, name, &args.from).await?;
        // Fails while an operation changes the plugin there, or if it has another version.
        ensure_settled(&source, version)?;
        candidates.push(prepare_candidate(ctx, &args, name, &source, &mut options).await?);
        sources.push(source);
    }

    let plugins = check_for_group(ctx, candidates, &options).await?;
    if args.rehearse {
        return rehearse::run(ctx, plugins, &options).await;
    }
    // The cluster stores these releases and their signatures already. Only a new signature needs an
    // upload.
    if args.signature.is_some() && !options.flow.dry_run {
        upload(ctx, &plugins).await?;
    }
    let work = Box::pin(async {
        let accepted = start(ctx, &plugins, &options, options.flow.dry_run)
            .await
            .map_err(|fault| {
                let source = find_rejected_plugin(&fault, &sources);
                replace_hint(fault, source)
            })?;
        follow(ctx, accepted, &plugins, &options).await
    });
    // If the group uses Konnect, this also updates the plugins' schemas there.
    around_install(ctx, &plugins, &options, work).await
}

/// Downloads the release that the source group runs, and prints the warnings about it. Also adds
/// the source group's `--allow-shadow` and `--set-nginx` for this plugin to `options`.
async fn prepare_candidate(
    ctx: &CommandContext,
    args: &PromoteArgs,
    name: &str,
    source: &PluginView,
    options: &mut InstallOptions,
) -> CommandOutcome<PackedPlugin> {
    let package = release::download(&ctx.client, &source.digest, &source.version).await?;
    print_contents("found", &package);
    // A plugin in Go must not lose the options that its server has in the target group.
    ensure_options_are_kept(ctx, &package, &options.request).await?;

    let shadow_warnings = collect_shadow_warnings(ctx, &source.group, &package).await?;
    // If the release replaces modules of Kong, its install in the source group has allowed that.
    // So the user need not repeat --allow-shadow.
    if !shadow_warnings.is_empty() {
        options.allow_shadow.insert(name.to_owned());
    }
    warn(collect_source_warnings(ctx, source).await?);
    warn(shadow_warnings);

    if inherits_set_nginx(ctx, source, group_name(&options.request.group)).await? {
        options.set_nginx.insert(name.to_owned(), source.set_nginx);
    }

    let signature = match &args.signature {
        Some(file) => read_signature(file, &package)?,
        None => String::new(),
    };
    Ok(PackedPlugin {
        loaded: package.into(),
        signature,
    })
}

/// Finds the plugin that `fault` is about. With several plugins, the message begins with its name.
fn find_rejected_plugin<'a>(fault: &Fault, plugins: &'a [PluginView]) -> &'a PluginView {
    plugins
        .iter()
        .find(|plugin| fault.message.starts_with(&format!("{}: ", plugin.name)))
        .unwrap_or(&plugins[0])
}

/// Whether the target group takes `--set-nginx` from the source group. That option lets the agents
/// write the nginx settings that a release needs.
///
/// The target group keeps its own choice if it has one: it has the option on, or it runs a release
/// with such settings and has left the option off.
async fn inherits_set_nginx(
    ctx: &CommandContext,
    source: &PluginView,
    target_group: &str,
) -> CommandOutcome<bool> {
    let needs_nginx_settings = !source.nginx.is_empty();
    if !needs_nginx_settings {
        return Ok(false);
    }
    let installed = group_plugins(ctx, target_group).await?;
    let has_chosen = installed
        .iter()
        .filter(|plugin| plugin.name == source.name)
        .any(|plugin| plugin.set_nginx || !plugin.nginx.is_empty());
    Ok(!has_chosen)
}

fn build_options(args: &PromoteArgs) -> CommandOutcome<InstallOptions> {
    let from = group_name(&args.from);
    let example = format!(
        "kctl plugin promote {} --from {from} --group GROUP",
        args.releases.join(" ")
    );
    let (target, group) = parse_target(&args.target, &example)?;
    if group_name(&group) == from {
        let message = format!("{from} is both the source and the target");
        return Err(CliError::usage(
            Code::TARGET_REQUIRED,
            message,
            format!("name another group: {example}"),
        ));
    }

    let (method, place) = parse_method(&args.method)?;
    let defaults = InstallOptions::for_group(&group, args.flow.clone())?;
    let reason = &args.flow.reason;
    let request = InstallRequest {
        policy: Some(build_policy(&args.rollout)),
        target: Some(target),
        reason: if reason.is_empty() {
            format!("promoted from {from}")
        } else {
            reason.clone()
        },
        allow_downgrade: args.allow_downgrade,
        force_config: args.force_config,
        force_migrations: args.force_migrations,
        rehearse: args.rehearse,
        method: value_name(method),
        place,
        make: args.method.make,
        adopt: args.replace,
        set_nginx: args.set_nginx,
        ..defaults.request
    };
    Ok(InstallOptions {
        request,
        lint: args.linter.clone(),
        ..defaults
    })
}

/// Returns a warning for each sign that the release does not run well in its group.
async fn collect_source_warnings(
    ctx: &CommandContext,
    source: &PluginView,
) -> CommandOutcome<Vec<String>> {
    let PluginView {
        name,
        group,
        version,
        nodes_enabled,
        nodes_total,
        ..
    } = source;
    let mut warnings = Vec::new();

    if let Some(failed) = find_failed_rollout(ctx, source).await? {
        warnings.push(format!(
            "the rollout of {name} {} in {group} ended as {} ({}); this promotes \
             {version}, which {group} still has",
            failed.version,
            failed.phase,
            failed.label()
        ));
    }
    if nodes_enabled < nodes_total || *nodes_total == 0 {
        warnings.push(format!(
            "{name} {version} is loaded on only {nodes_enabled}/{} of {group}",
            plural::count(nodes_total, "node")
        ));
    }

    let mut nodes_with_errors = group_nodes(ctx, group).await?;
    nodes_with_errors.retain(|node| node.errors.iter().any(|e| e.plugin == *name && e.ongoing));
    if !nodes_with_errors.is_empty() {
        let nodes: Vec<_> = nodes_with_errors.iter().map(|node| &node.id).collect();
        warnings.push(format!(
            "{name} throws errors in {group}, on {}: kctl status",
            join_names(&nodes)
        ));
    }
    Ok(warnings)
}

/// The plugin's newest operation in the source group, if it was for another release and has not
/// succeeded. The group then still runs the release from before that operation.
async fn find_failed_rollout(
    ctx: &CommandContext,
    source: &PluginView,
) -> CommandOutcome<Option<OperationView>> {
    let request = ListOperationsRequest {
        limit: u32::MAX,
        ..ListOperationsRequest::default()
    };
    let newest = fetch_operations(ctx, request)
        .await?
        .into_iter()
        .filter(|view| !view.is_rehearsal_only())
        .find(|view| view.group == source.group && view.plugins.contains(&source.name));
    Ok(newest.filter(|view| view.phase != Phase::Succeeded && view.digest != source.digest))
}

/// A warning for each module of the release that replaces one of a Kong of the group.
async fn collect_shadow_warnings(
    ctx: &CommandContext,
    group: &str,
    package: &Package,
) -> CommandOutcome<Vec<String>> {
    let kongs = group_kongs(ctx, group).await?;
    let mut warnings = Vec::new();
    for library_file in &package.extras {
        let path = &library_file.entry.path;
        if let Some(kong) = find_shadowed_kong(path, &kongs) {
            warnings.push(format!(
                "{path} replaces a module of {kong}, as it does in {group}"
            ));
        }
    }
    Ok(warnings)
}

/// Replaces the leader's hints that assume local plugin files, which a promotion does not have.
fn replace_hint(fault: Fault, source: &PluginView) -> Fault {
    let PluginView { name, version, .. } = source;
    let hint = match fault.code {
        Code::SIGNATURE_MISSING | Code::SIGNATURE_KEY_UNKNOWN | Code::SIGNATURE_INVALID => format!(
            "kctl plugin pull {name}@{version} --file {name}.rock; \
             kctl plugin sign {name}.rock --key FILE, with the options that pull names; \
             then promote with --signature {name}.rock.minisig"
        ),
        Code::MODULE_SHADOWS => format!(
            "kctl plugin pull {name}@{version} --file {name}.rock; \
             install that file: without --allow-shadow, it leaves the module out"
        ),
        Code::PLUGIN_NOT_OURS => {
            "to install this release instead of the copy, add --replace".to_owned()
        }
        _ => return fault,
    };
    fault.hint(hint)
}
