//! `kctl config set | delete | adopt`: changes single plugin configurations, without a file.
//!
//! A configuration's scope is the service, route, consumer and consumer group that it applies to.

mod assignments;

use kctl_shared::attention::join_names;
use kctl_shared::codes::Code;
use kctl_shared::configs::ConfigState;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::{
    ApplyConfigsRequest, ConfigScope, ConfigView, ConfigsRequest, ListConfigsRequest, PluginConfig,
};
use kctl_shared::suggestion::SuggestedCommand;
use serde_json::Value;

use super::change::{compare, confirm_and_apply};
use super::report::DiffOutput;
use super::show::{
    Secrets, build_empty_config, describe_scope, fetch_configs, has_name, matches_scope,
    not_found_error, parse_scope, scope_parts, warn_of_unknown_scope,
};
use crate::cli::{ConfigIdsArgs, ConfigSetArgs, ConfigWatchArgs, FlowArgs, ScopeArgs};
use crate::client::ConfigApi;
use crate::command_context::CommandContext;
use crate::commands::plugin::change::read_max_watch;
use crate::fail::Outcome;
use crate::output::replace_controls;
use crate::progress::show_warnings;
use assignments::EditedValues;
pub use assignments::{apply_assignments, remove_field};

/// Updates the plugin's configuration with this scope, or creates one.
pub(crate) async fn set(ctx: &CommandContext, args: ConfigSetArgs) -> Outcome {
    let new = build_empty_config(&args.plugin, &args.scope);
    let existing = find_in_scope(ctx, &args.group.group, &args.plugin, &args.scope).await?;
    if existing.is_none() && args.enabled == Some(false) {
        warn_of_enabled_configs(ctx, &args).await?;
    }
    let mut config = existing.and_then(|view| view.config).unwrap_or(new);

    let assignments = strip_config_prefix(ctx, &args, &config).await?;
    let EditedValues { values, with_nulls } = apply_assignments(&config.config, &assignments)?;
    config.config = values.to_string();
    config.enabled = args.enabled.or(config.enabled);
    config.instance_name = args.instance_name.unwrap_or(config.instance_name);

    let request = ConfigsRequest {
        group: args.group.group,
        configs: vec![config],
        ..ConfigsRequest::default()
    };
    // `FIELD=null` resets a field. `values` leaves such a field out, and `with_nulls` has it.
    let resets_a_field = with_nulls != values;
    if resets_a_field {
        check_field_names(ctx, request.clone(), &with_nulls).await?;
    }
    apply_request(ctx, request, &args.flow, args.watch).await
}

/// A new, disabled configuration turns nothing off, because Kong ignores it.
async fn warn_of_enabled_configs(ctx: &CommandContext, args: &ConfigSetArgs) -> Outcome {
    let plugin = &args.plugin;
    let group = &args.group.group;
    let scopes: Vec<_> = fetch_configs(ctx, group, Secrets::Masked, None)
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
    watch: ConfigWatchArgs,
) -> Outcome {
    let apply = ApplyConfigsRequest {
        configs: Some(request),
        no_traffic_check: watch.check.no_traffic_check,
        max_watch_ms: read_max_watch(ctx, watch.check.limit).await?,
        accept: watch.accept,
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
) -> Outcome<Option<ConfigView>> {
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

/// Reads `config.minute=5`, the notation of Kong's Admin API, as `minute=5`, unless the plugin
/// really has a field named `config`.
async fn strip_config_prefix(
    ctx: &CommandContext,
    args: &ConfigSetArgs,
    config: &PluginConfig,
) -> Outcome<Vec<(String, String)>> {
    let mut stripped = Vec::new();
    for (path, text) in &args.values {
        let path = path.strip_prefix("config.").unwrap_or(path);
        stripped.push((path.to_owned(), text.clone()));
    }
    let uses_prefix = stripped != args.values;
    if uses_prefix && has_field_named_config(ctx, args, config).await? {
        return Ok(args.values.clone());
    }
    Ok(stripped)
}

/// Asks whether the plugin's schema has that field, by previewing a configuration that sets it.
async fn has_field_named_config(
    ctx: &CommandContext,
    args: &ConfigSetArgs,
    config: &PluginConfig,
) -> Outcome<bool> {
    let request = ConfigsRequest {
        group: args.group.group.clone(),
        configs: vec![PluginConfig {
            config: r#"{"config": null}"#.to_owned(),
            ..config.clone()
        }],
        ..ConfigsRequest::default()
    };
    let problems = compare(ctx, &request).await?.problems;
    let lacks_field = problems
        .iter()
        .any(|problem| problem.code == Code::CONFIG_FIELD_UNKNOWN);
    Ok(!lacks_field)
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

/// Fails if `values` has a field that the plugin's schema lacks. The real request leaves reset
/// fields out, so a misspelt `FIELD=null` would otherwise go unnoticed.
async fn check_field_names(
    ctx: &CommandContext,
    mut request: ConfigsRequest,
    values: &Value,
) -> Outcome {
    // The request comes from `set`, so it has exactly one configuration.
    request.configs[0].config = values.to_string();
    let no_files = None;
    let mut report = DiffOutput::new(compare(ctx, &request).await?, no_files);
    report
        .problems
        .retain(|problem| problem.code == Code::CONFIG_FIELD_UNKNOWN);
    if report.problems.is_empty() {
        Ok(())
    } else {
        // Printing a report with problems also returns the error that ends the command.
        report.print(ctx)
    }
}

/// Finds the configurations that the user names by id, by instance name, or by plugin and scope.
async fn find_named_configs(
    ctx: &CommandContext,
    args: &ConfigIdsArgs,
) -> Outcome<Vec<ConfigView>> {
    let existing = fetch_configs(ctx, &args.group.group, Secrets::Masked, None).await?;
    let mut views = Vec::new();
    for name in &args.ids {
        let name = name.strip_prefix("config/").unwrap_or(name);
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

pub(crate) async fn delete(ctx: &CommandContext, args: ConfigIdsArgs) -> Outcome {
    let views = find_named_configs(ctx, &args).await?;
    if let Some(unmanaged) = views.iter().find(|view| !view.managed) {
        let id = unmanaged
            .config
            .as_ref()
            .map(|c| c.id.as_str())
            .unwrap_or_default();
        let message = format!("configuration {id} was created without kctl");
        return Err(Fault::new(Code::CONFIG_NOT_OURS, message)
            .hint(format!("first: kctl config adopt {id}"))
            .into());
    }
    if views
        .iter()
        .any(|view| view.state == ConfigState::Suspended)
    {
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
    apply_request(ctx, request, &args.flow, args.watch).await
}

/// Makes kctl manage configurations that were created without it.
pub(crate) async fn adopt(ctx: &CommandContext, args: ConfigIdsArgs) -> Outcome {
    let views = find_named_configs(ctx, &args).await?;
    let configs = views.into_iter().filter_map(|view| view.config).collect();
    let request = ConfigsRequest {
        group: args.group.group,
        configs,
        adopt: true,
        ..ConfigsRequest::default()
    };
    apply_request(ctx, request, &args.flow, args.watch).await
}
