//! `kctl config set | delete | adopt`: changes single plugin configurations, without a file.
//!
//! A configuration's scope is the service, route, consumer and consumer group that it applies to.
//! `set` and `adopt` send a patch, which names only the changed fields.

use kctl_apply::change::confirm_and_apply;
use kctl_client::client::ConfigApi;
use kctl_client::options::{FlowArgs, name_accepted};
use kctl_client::output::replace_controls;
use kctl_client::progress::show_warnings;
use kctl_client::{CommandContext, CommandOutcome, confirmation};
use kctl_kong_config::patch::parse_value;
use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::configs::ConfigState;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{
    ApplyConfigsRequest, Assignment, ConfigPatch, ConfigScope, ConfigView, ConfigsRequest,
    ListConfigsRequest, PluginConfig,
};
use kctl_protocol::suggestion::SuggestedCommand;

use super::show::{
    build_empty_config, describe_scope, fetch_configs, has_name, matches_scope, not_found_error,
    parse_scope, scope_parts, warn_of_unknown_scope,
};
use crate::cli::{ConfigIdsArgs, ConfigSetArgs, ConfigWatchArgs, ScopeArgs};

/// Updates the plugin's configuration with this scope, or creates one.
pub(crate) async fn set(ctx: &CommandContext, mut args: ConfigSetArgs) -> CommandOutcome {
    let group = &args.group.group;
    if args.enabled == Some(false)
        && find_in_scope(ctx, group, &args.plugin, &args.scope)
            .await?
            .is_none()
    {
        warn_of_enabled_configs(ctx, &args).await?;
    }
    if args.restore {
        // `kctl status` suggests this command without `--yes`, and scripts run it as printed.
        args.flow.yes |= !confirmation::has_terminal();
    }

    let values = args.values.iter().map(|(path, text)| Assignment {
        path: path.clone(),
        value: parse_value(text).to_string(),
    });
    let patch = ConfigPatch {
        plugin: args.plugin.clone(),
        scope: Some(parse_scope(&args.scope)),
        values: values.collect(),
        enabled: args.enabled,
        instance_name: args.instance_name.clone(),
        restore: args.restore,
    };
    let request = ConfigsRequest {
        group: group.clone(),
        patches: vec![patch],
        ..ConfigsRequest::default()
    };
    apply_request(ctx, request, &args.flow, &args.watch).await
}

/// A new, disabled configuration turns nothing off, because Kong ignores it.
async fn warn_of_enabled_configs(ctx: &CommandContext, args: &ConfigSetArgs) -> CommandOutcome {
    let plugin = &args.plugin;
    let group = &args.group.group;
    let scopes: Vec<_> = fetch_configs(ctx, group)
        .await?
        .into_iter()
        .filter_map(|view| view.config)
        .filter(|config| config.plugin == *plugin && config.enabled != Some(false))
        .map(|config| replace_controls(&describe_scope(&config)))
        .collect();
    if scopes.is_empty() {
        return Ok(());
    }
    let warning = format!(
        "this creates a new, disabled configuration, and {plugin} stays on ({}). \
         Repeat the command with each of these scopes; to see them: {}",
        join_names(&scopes),
        SuggestedCommand::new("config list")
            .arg(plugin)
            .group(group)
    );
    show_warnings(args.flow.progress, [&warning]);
    Ok(())
}

async fn apply_request(
    ctx: &CommandContext,
    request: ConfigsRequest,
    flow: &FlowArgs,
    watch: &ConfigWatchArgs,
) -> CommandOutcome {
    let apply = ApplyConfigsRequest {
        configs: Some(request),
        no_traffic_check: watch.check.no_traffic_check,
        max_watch_ms: watch.check.limit.max_watch_ms,
        accept: name_accepted(&watch.accept),
        ..ApplyConfigsRequest::default()
    };
    confirm_and_apply(ctx, apply, flow).await
}

/// Finds the plugin's configuration with exactly this scope.
async fn find_in_scope(
    ctx: &CommandContext,
    group: &str,
    plugin: &str,
    scope: &ScopeArgs,
) -> CommandOutcome<Option<ConfigView>> {
    let wanted = build_empty_config(plugin, scope);
    let listing = ListConfigsRequest {
        group: group.to_owned(),
        with_secrets: false,
        request: Some(parse_scope(scope)),
        exact_scope: true,
    };
    let existing = ctx.client.unary(ConfigApi::list, listing).await?.configs;
    Ok(existing
        .into_iter()
        .find(|view| has_same_plugin_and_scope(view, &wanted)))
}

/// `view` comes from a listing for the scope of `wanted`. In such a listing, the leader sets
/// `effective` on each configuration that applies to that scope.
fn has_same_plugin_and_scope(view: &ConfigView, wanted: &PluginConfig) -> bool {
    let Some(config) = &view.config else {
        return false;
    };
    if config.plugin != wanted.plugin {
        return false;
    }
    let scope = scope_parts(config);
    let wanted_scope = scope_parts(wanted);
    if scope == wanted_scope {
        return true;
    }

    // One side may name a route by id and the other by name, so the texts can differ. The scopes
    // are still the same if the leader says that the configuration applies to the wanted scope, and
    // both name the same kinds of entities.
    let applies_to_wanted_scope = view.effective.is_some();
    let names_same_kinds = scope.map(String::is_empty) == wanted_scope.map(String::is_empty);
    applies_to_wanted_scope && names_same_kinds
}

/// Finds the configurations that the user names by id, by instance name, or by plugin and scope.
async fn find_named_configs(
    ctx: &CommandContext,
    args: &ConfigIdsArgs,
) -> CommandOutcome<Vec<ConfigView>> {
    let existing = fetch_configs(ctx, &args.group.group).await?;
    let mut views = Vec::new();
    for name in &args.ids {
        let name = name.trim_prefix("config/");
        let by_own_name = existing
            .iter()
            .find(|view| has_id_or_instance_name(view, name, &args.scope));
        let view = match by_own_name {
            Some(view) => Some(view.clone()),
            // The name may be that of a plugin, which has one configuration for each scope.
            None => find_in_scope(ctx, &args.group.group, name, &args.scope).await?,
        };
        if view.is_none() {
            warn_of_unknown_scope(ctx, &args.group.group, &args.scope).await;
        }
        views.push(view.ok_or_else(|| explain_missing_config(name, args, &existing))?);
    }
    Ok(views)
}

fn has_id_or_instance_name(view: &ConfigView, name: &str, scope: &ScopeArgs) -> bool {
    let Some(config) = &view.config else {
        return false;
    };
    // `has_name` would accept the name of the plugin too.
    if config.plugin == name {
        return false;
    }
    has_name(config, name) && matches_scope(config, scope)
}

/// Says whether the name is unknown, or only the scope is wrong.
fn explain_missing_config(name: &str, args: &ConfigIdsArgs, existing: &[ConfigView]) -> Fault {
    let mut configs = existing.iter().filter_map(|view| view.config.as_ref());
    let Some(other) = configs.find(|config| has_name(config, name)) else {
        return not_found_error(name, existing);
    };
    let message = if parse_scope(&args.scope) == ConfigScope::default() {
        format!("{name} has no global configuration; add --route, --service or --consumer")
    } else {
        let scope = describe_scope(&build_empty_config(name, &args.scope));
        format!("{name} has no configuration for {scope}")
    };
    let list = SuggestedCommand::new("config list")
        .arg(&other.plugin)
        .group(&args.group.group);
    Fault::new(Code::CONFIG_NOT_FOUND, message).hint(list)
}

pub(crate) async fn delete(ctx: &CommandContext, args: ConfigIdsArgs) -> CommandOutcome {
    let views = find_named_configs(ctx, &args).await?;
    if let Some(unmanaged) = views.iter().find(|view| !view.managed) {
        let id = unmanaged.config.clone().unwrap_or_default().id;
        let message = format!("configuration {id} was created without kctl");
        return Err(Fault::new(Code::CONFIG_NOT_OURS, message)
            .hint(format!("first: kctl config adopt {id}"))
            .into());
    }
    // A configuration is suspended while its plugin is removed.
    let is_suspended = |view: &ConfigView| view.state == ConfigState::Suspended;
    if views.iter().any(is_suspended) {
        let warning =
            "if you undo the plugin's removal, this configuration returns, unmanaged".to_owned();
        show_warnings(args.flow.progress, [&warning]);
    }
    let ids = views
        .into_iter()
        .filter_map(|view| view.config)
        .map(|c| c.id);
    let request = ConfigsRequest {
        group: args.group.group,
        delete: ids.collect(),
        ..ConfigsRequest::default()
    };
    apply_request(ctx, request, &args.flow, &args.watch).await
}

/// Makes kctl manage configurations that were created without it.
pub(crate) async fn adopt(ctx: &CommandContext, args: ConfigIdsArgs) -> CommandOutcome {
    let views = find_named_configs(ctx, &args).await?;
    let configs = views.into_iter().filter_map(|view| view.config);
    // These patches change no value. They only name the configurations to adopt.
    let patches = configs.map(|config| ConfigPatch {
        plugin: config.plugin,
        scope: Some(ConfigScope {
            service: config.service,
            route: config.route,
            consumer: config.consumer,
            consumer_group: config.consumer_group,
        }),
        ..ConfigPatch::default()
    });
    let request = ConfigsRequest {
        group: args.group.group,
        adopt: true,
        patches: patches.collect(),
        ..ConfigsRequest::default()
    };
    apply_request(ctx, request, &args.flow, &args.watch).await
}
