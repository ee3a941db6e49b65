//! `kctl config set | delete | adopt`: changes single plugin configurations, without a file.
//!
//! A configuration's scope is the service, route, consumer and consumer group that it applies to.

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::{
    ConfigScope, ConfigView, ConfigsRequest, ListConfigsRequest, PluginConfig,
};
use kctl_shared::suggestion::SuggestedCommand;
use serde_json::{Map, Value};

use super::change::{compare, confirm_and_apply};
use super::report::DiffOutput;
use super::show::{
    Secrets, describe_scope, fetch_configs, has_name, matches_scope, not_found_error, parse_scope,
    scope_parts,
};
use crate::cli::{ConfigIdsArgs, ConfigSetArgs, ScopeArgs};
use crate::client::ConfigApi;
use crate::command_context::CommandContext;
use crate::fail::{CliError, Outcome};

/// Updates the plugin's configuration with this scope, or creates one.
pub async fn set(ctx: &CommandContext, args: ConfigSetArgs) -> Outcome {
    let new = build_empty_config(&args.plugin, &args.scope);
    let existing = find_in_scope(ctx, &args.group.group, &args.plugin, &args.scope).await?;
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
    let resets_a_field = with_nulls != values;
    if resets_a_field {
        check_field_names(ctx, request.clone(), &with_nulls).await?;
    }
    confirm_and_apply(ctx, request, None, &args.flow, args.watch, None).await
}

fn build_empty_config(plugin: &str, scope: &ScopeArgs) -> PluginConfig {
    let scope = parse_scope(scope);
    PluginConfig {
        plugin: plugin.to_owned(),
        service: scope.service,
        route: scope.route,
        consumer: scope.consumer,
        consumer_group: scope.consumer_group,
        ..PluginConfig::default()
    }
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
    if stripped == args.values {
        return Ok(stripped);
    }

    // Find out whether the schema has that field: preview a configuration that sets it.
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
    Ok(if lacks_field {
        stripped
    } else {
        args.values.clone()
    })
}

/// A plugin's `config` after the assignments of the command line.
pub struct EditedValues {
    /// What kctl sends. `FIELD=null` resets a field, so that field is left out: Kong would store a
    /// null, and fills in the default only for a missing field.
    pub values: Value,
    /// The same, but with each reset field as `null`, so that its name can be checked.
    with_nulls: Value,
}

/// Applies each `PATH=TEXT` to the existing JSON. Fields that no assignment names are kept.
pub fn apply_assignments(
    existing_json: &str,
    assignments: &[(String, String)],
) -> Outcome<EditedValues> {
    let mut values: Value = serde_json::from_str(existing_json).unwrap_or_default();
    let mut with_nulls = values.clone();
    for (path, text) in assignments {
        let path_error = |part: &str| {
            let message = format!("{path}: {part} is not a record, so it has no fields");
            CliError::usage(Code::CONFIG_FIELD_INVALID, message, "see kctl config get")
        };
        // A text that is not JSON is a string.
        let value: Value =
            serde_json::from_str(text).unwrap_or_else(|_| Value::from(text.as_str()));
        if value.is_null() {
            remove_field(&mut values, path);
        } else {
            set_field(&mut values, path, value.clone()).map_err(path_error)?;
        }
        set_field(&mut with_nulls, path, value).map_err(path_error)?;
    }
    Ok(EditedValues { values, with_nulls })
}

fn has_same_plugin_and_scope(view: &ConfigView, wanted: &PluginConfig) -> bool {
    let Some(config) = &view.config else {
        return false;
    };
    let scope = scope_parts(config);
    let wanted_scope = scope_parts(wanted);
    // One side may name a route by id and the other by name, so the texts can differ. The scopes
    // are still the same if the leader says that the configuration applies to the wanted scope, and
    // both name the same kinds of entities.
    let applies_to_wanted_scope = view.effective.is_some();
    let names_same_kinds = scope.map(String::is_empty) == wanted_scope.map(String::is_empty);
    let is_equivalent = applies_to_wanted_scope && names_same_kinds;
    config.plugin == wanted.plugin && (scope == wanted_scope || is_equivalent)
}

/// Fails if `values` has a field that the plugin's schema lacks. The real request leaves reset
/// fields out, so a misspelt `FIELD=null` would otherwise go unnoticed.
async fn check_field_names(
    ctx: &CommandContext,
    mut request: ConfigsRequest,
    values: &Value,
) -> Outcome {
    request.configs[0].config = values.to_string();
    let mut report = DiffOutput::new(compare(ctx, &request).await?, None);
    report
        .problems
        .retain(|problem| problem.code == Code::CONFIG_FIELD_UNKNOWN);
    if report.problems.is_empty() {
        Ok(())
    } else {
        report.print(ctx)
    }
}

pub fn remove_field(values: &mut Value, path: &str) {
    let Value::Object(fields) = values else {
        return;
    };
    match path.split_once('.') {
        None => drop(fields.shift_remove(path)),
        Some((record, rest)) => {
            if let Some(inner) = fields.get_mut(record) {
                remove_field(inner, rest);
            }
        }
    }
}

/// Sets the field at a path such as `redis.host`, and creates missing records on the way. The error
/// is the name of the field on the way that is not a record.
fn set_field<'a>(values: &mut Value, path: &'a str, new: Value) -> Result<(), &'a str> {
    let mut field = values;
    let mut field_name = "config";
    for part in path.split('.') {
        if field.is_null() {
            *field = Value::Object(Map::new());
        }
        let record = field.as_object_mut().ok_or(field_name)?;
        field = record.entry(part).or_insert(Value::Null);
        field_name = part;
    }
    *field = new;
    Ok(())
}

/// Finds the configurations that the user names by id, by instance name, or by plugin and scope.
async fn find_named_configs(
    ctx: &CommandContext,
    args: &ConfigIdsArgs,
) -> Outcome<Vec<ConfigView>> {
    let existing = fetch_configs(ctx, &args.group.group, Secrets::Masked, None).await?;
    let mut views = Vec::new();
    for id in &args.ids {
        let id = id.strip_prefix("config/").unwrap_or(id);
        let mut configs = existing
            .iter()
            .filter_map(|view| Some((view, view.config.as_ref()?)));
        // Match only ids and instance names here. A plugin's name may fit several configurations,
        // so it is looked up with its exact scope below.
        let identified = configs.find(|(_, config)| {
            has_name(config, id) && config.plugin != id && matches_scope(config, &args.scope)
        });
        let view = match identified {
            Some((view, _)) => Some(view.clone()),
            None => find_in_scope(ctx, &args.group.group, id, &args.scope).await?,
        };
        views.push(view.ok_or_else(|| explain_missing_config(id, args, &existing))?);
    }
    Ok(views)
}

/// Says whether the name is unknown, or only the scope is wrong.
fn explain_missing_config(name: &str, args: &ConfigIdsArgs, existing: &[ConfigView]) -> Fault {
    let mut configs = existing.iter().filter_map(|view| view.config.as_ref());
    let Some(other) = configs.find(|config| has_name(config, name)) else {
        return not_found_error(name);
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

pub async fn delete(ctx: &CommandContext, args: ConfigIdsArgs) -> Outcome {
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
    let ids = views
        .into_iter()
        .filter_map(|view| view.config)
        .map(|c| c.id);
    let request = ConfigsRequest {
        group: args.group.group,
        delete: ids.collect(),
        ..ConfigsRequest::default()
    };
    confirm_and_apply(ctx, request, None, &args.flow, args.watch, None).await
}

/// Makes kctl manage configurations that were created without it.
pub async fn adopt(ctx: &CommandContext, args: ConfigIdsArgs) -> Outcome {
    let views = find_named_configs(ctx, &args).await?;
    let configs = views.into_iter().filter_map(|view| view.config).collect();
    let request = ConfigsRequest {
        group: args.group.group,
        configs,
        adopt: true,
        ..ConfigsRequest::default()
    };
    confirm_and_apply(ctx, request, None, &args.flow, args.watch, None).await
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_path_sets_one_field_and_keeps_the_others() {
        let mut values = json!({"minute": 5, "redis": {"port": 6379}});
        set_field(&mut values, "redis.host", json!("cache")).unwrap();
        set_field(&mut values, "hour", json!(9)).unwrap();
        assert_eq!(
            values,
            json!({"minute": 5, "hour": 9, "redis": {"port": 6379, "host": "cache"}})
        );
        assert_eq!(set_field(&mut values, "minute.x", json!(1)), Err("minute"));
    }
}
