//! `kctl config set | delete | adopt`: changes single plugin configurations, without a file.
//!
//! A configuration's scope is the service, route, consumer and consumer group that it applies to.

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::{ConfigView, ConfigsRequest, ListConfigsRequest, PluginConfig};
use serde_json::{Map, Value};

use super::change::{compare, confirm_and_apply};
use super::report::DiffOutput;
use super::show::{Secrets, fetch_configs, has_name, not_found_error, parse_scope, scope_parts};
use crate::cli::{ConfigIdsArgs, ConfigSetArgs};
use crate::client::ConfigApi;
use crate::command_context::CommandContext;
use crate::fail::{CliError, Outcome};

/// Updates the plugin's configuration with this scope, or creates one.
pub async fn set(ctx: &CommandContext, args: ConfigSetArgs) -> Outcome {
    let scope = parse_scope(&args.scope);
    let new = PluginConfig {
        plugin: args.plugin,
        service: scope.service.clone(),
        route: scope.route.clone(),
        consumer: scope.consumer.clone(),
        consumer_group: scope.consumer_group.clone(),
        ..PluginConfig::default()
    };
    let listing = ListConfigsRequest {
        group: args.group.group.clone(),
        with_secrets: false,
        request: Some(scope),
        exact_scope: true,
    };
    let existing = ctx.client.unary(ConfigApi::list, listing).await?.configs;
    let mut config = existing
        .into_iter()
        .find(|view| has_same_plugin_and_scope(view, &new))
        .and_then(|view| view.config)
        .unwrap_or(new);

    let EditedValues { values, with_nulls } = apply_assignments(&config.config, &args.values)?;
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

/// Finds the configurations that the user names by id or instance name.
async fn find_named_configs(
    ctx: &CommandContext,
    args: &ConfigIdsArgs,
) -> Outcome<Vec<ConfigView>> {
    let existing = fetch_configs(ctx, &args.group.group, Secrets::Masked, None).await?;
    let mut views = Vec::new();
    for id in &args.ids {
        let id = id.strip_prefix("config/").unwrap_or(id);
        // The name of a plugin does not identify one configuration.
        let view = existing.iter().find(|view| {
            view.config
                .as_ref()
                .is_some_and(|config| has_name(config, id) && config.plugin != id)
        });
        views.push(view.cloned().ok_or_else(|| not_found_error(id))?);
    }
    Ok(views)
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
