//! `kctl config set | delete | adopt`.

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::{ConfigScope, ConfigView, ConfigsRequest, PluginConfig};
use serde_json::{Map, Value};

use super::change;
use super::report::DiffOutput;
use super::show::{configs, is_meant, not_found, scope_of};
use crate::cli::{ConfigIdsArgs, ConfigSetArgs};
use crate::command_context::CommandContext;
use crate::fail::{CliError, Outcome};

pub async fn set(ctx: &CommandContext, args: ConfigSetArgs) -> Outcome {
    let scope = scope_of(&args.scope);
    let ConfigScope {
        service,
        route,
        consumer,
        consumer_group,
    } = scope.clone();
    let new = PluginConfig {
        plugin: args.plugin,
        service,
        route,
        consumer,
        consumer_group,
        ..PluginConfig::default()
    };

    let same = |view: &ConfigView| {
        let config = view.config.as_ref()?;
        let key = |c: &PluginConfig| {
            [
                &c.plugin,
                &c.service,
                &c.route,
                &c.consumer,
                &c.consumer_group,
            ]
            .map(Clone::clone)
        };
        // A configuration that applies to the scope and has the same parts is the one, whether by name or by id.
        let parts = |c: &PluginConfig| key(c).map(|part| part.is_empty());
        let applies =
            view.effective.is_some() && config.plugin == new.plugin && parts(config) == parts(&new);
        (applies || key(config) == key(&new)).then(|| config.clone())
    };

    let found = configs(ctx, &args.group.group, false, Some(scope)).await?;
    let mut config = found.iter().find_map(same).unwrap_or(new);

    // Start from the existing values, so that fields that the command does not name are kept.
    let mut values: Value = serde_json::from_str(&config.config).unwrap_or_default();
    let mut with_nulls = values.clone();
    for (path, text) in &args.values {
        let value = serde_json::from_str(text).unwrap_or_else(|_| Value::from(text.as_str()));
        // Kong stores a null, and fills in the default only for a field that is left out.
        let edited = if value.is_null() {
            remove(&mut values, path);
            Ok(())
        } else {
            insert(&mut values, path, value.clone())
        };
        edited
            .and_then(|()| insert(&mut with_nulls, path, value))
            .map_err(|part| {
                let message = format!("{path}: {part} is not a record, so it has no fields");
                CliError::usage(Code::CONFIG_FIELD_INVALID, message, "see kctl config get")
            })?;
    }
    config.config = values.to_string();
    config.enabled = args.enabled.or(config.enabled);
    config.instance_name = args.instance_name.unwrap_or(config.instance_name);

    let request = ConfigsRequest {
        group: args.group.group,
        configs: vec![config],
        ..ConfigsRequest::default()
    };
    if with_nulls != values {
        check_names(ctx, request.clone(), &with_nulls).await?;
    }
    change(ctx, request, None, &args.flow, args.watch, None).await
}

/// Rejects a misspelt field in `values`, which leaving it out of the request would hide.
async fn check_names(ctx: &CommandContext, mut request: ConfigsRequest, values: &Value) -> Outcome {
    request.configs[0].config = values.to_string();
    let mut report = DiffOutput::new(super::compare(ctx, &request).await?, None);
    report
        .problems
        .retain(|problem| problem.code == Code::CONFIG_FIELD_UNKNOWN);
    if report.problems.is_empty() {
        Ok(())
    } else {
        report.print(ctx)
    }
}

fn remove(values: &mut Value, path: &str) {
    let Value::Object(fields) = values else {
        return;
    };
    match path.split_once('.') {
        None => drop(fields.shift_remove(path)),
        Some((record, rest)) => fields
            .get_mut(record)
            .into_iter()
            .for_each(|inner| remove(inner, rest)),
    }
}

/// Sets the field at a path such as `redis.host`. Fails with the part that is neither a record nor missing.
fn insert<'a>(values: &mut Value, path: &'a str, new: Value) -> Result<(), &'a str> {
    if values.is_null() {
        *values = Value::Object(Map::new());
    }
    let (part, rest) = path
        .split_once('.')
        .map_or((path, None), |(part, rest)| (part, Some(rest)));
    let Value::Object(fields) = values else {
        return Err(part);
    };
    match rest {
        None => drop(fields.insert(part.to_owned(), new)),
        Some(rest) => insert(fields.entry(part).or_insert(Value::Null), rest, new)?,
    }
    Ok(())
}

/// The configurations that the user names.
async fn named(ctx: &CommandContext, args: &ConfigIdsArgs) -> Outcome<Vec<ConfigView>> {
    let found = configs(ctx, &args.group.group, false, None).await?;
    let mut named = Vec::new();
    for word in args
        .ids
        .iter()
        .map(|word| word.strip_prefix("config/").unwrap_or(word))
    {
        let meant = |view: &&ConfigView| {
            let config = view.config.as_ref();
            config.is_some_and(|c| is_meant(c, word) && c.plugin != word)
        };
        named.push(
            found
                .iter()
                .find(meant)
                .cloned()
                .ok_or_else(|| not_found(word))?,
        );
    }
    Ok(named)
}

pub async fn delete(ctx: &CommandContext, args: ConfigIdsArgs) -> Outcome {
    let named = named(ctx, &args).await?;
    if let Some(foreign) = named.iter().find(|view| !view.managed) {
        let id = foreign
            .config
            .as_ref()
            .map(|c| c.id.as_str())
            .unwrap_or_default();
        let message = format!("configuration {id} was created without kctl");
        return Err(Fault::new(Code::CONFIG_NOT_OURS, message)
            .hint(format!("first: kctl config adopt {id}"))
            .into());
    }
    let ids = named
        .into_iter()
        .filter_map(|view| view.config)
        .map(|c| c.id);
    let request = ConfigsRequest {
        group: args.group.group,
        delete: ids.collect(),
        ..ConfigsRequest::default()
    };
    change(ctx, request, None, &args.flow, args.watch, None).await
}

pub async fn adopt(ctx: &CommandContext, args: ConfigIdsArgs) -> Outcome {
    let named = named(ctx, &args).await?;
    let configs = named.into_iter().filter_map(|view| view.config).collect();
    let request = ConfigsRequest {
        group: args.group.group,
        configs,
        adopt: true,
        ..ConfigsRequest::default()
    };
    change(ctx, request, None, &args.flow, args.watch, None).await
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_path_sets_one_field_and_keeps_the_others() {
        let mut values = json!({"minute": 5, "redis": {"port": 6379}});
        insert(&mut values, "redis.host", json!("cache")).unwrap();
        insert(&mut values, "hour", json!(9)).unwrap();
        assert_eq!(
            values,
            json!({"minute": 5, "hour": 9, "redis": {"port": 6379, "host": "cache"}})
        );
        assert_eq!(insert(&mut values, "minute.x", json!(1)), Err("x"));
    }
}
