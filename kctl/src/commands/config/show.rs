//! `kctl config list | get | export`.

use kctl_control_plane::plugin_config::entry;
use kctl_kong_config::deck;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::{ConfigScope, ConfigView, ListConfigsRequest, PluginConfig};
use serde_json::Value;

use super::inline_json::inline_json;
use crate::cli::{ConfigExportArgs, ConfigGetArgs, ConfigListArgs, ScopeArgs};
use crate::client::ConfigApi;
use crate::command_context::CommandContext;
use crate::fail::{CliError, Outcome};
use crate::output::{Table, build_table, with_symbol};

pub async fn configs(
    ctx: &CommandContext,
    group: &str,
    with_secrets: bool,
    request: Option<ConfigScope>,
) -> Result<Vec<ConfigView>, Fault> {
    let request = ListConfigsRequest {
        group: group.to_owned(),
        with_secrets,
        request,
    };
    Ok(ctx.client.unary(ConfigApi::list, request).await?.configs)
}

pub async fn list(ctx: &CommandContext, args: ConfigListArgs) -> Outcome {
    let mut found = configs(ctx, &args.group.group, false, None).await?;
    found.retain(|view| {
        let plugin = view.config.as_ref().map(|c| &c.plugin);
        (view.managed || !args.managed)
            && args
                .plugin
                .as_ref()
                .is_none_or(|wanted| plugin == Some(wanted))
    });
    print(ctx, &found, || table(&found))
}

fn print(ctx: &CommandContext, views: &[ConfigView], table: impl FnOnce() -> Table) -> Outcome {
    let unfolded: Vec<_> = views.iter().map(inline_json).collect();
    let name = |view: &Value| {
        format!(
            "config/{}",
            view["config"]["id"].as_str().unwrap_or_default()
        )
    };
    ctx.printer.many(&unfolded, name, |_| table())
}

fn table(views: &[ConfigView]) -> Table {
    let row = |view: &ConfigView| {
        let config = view.config.clone().unwrap_or_default();
        vec![
            config.plugin.clone(),
            scope(&config),
            config.instance_name,
            if config.enabled == Some(false) {
                "no"
            } else {
                "yes"
            }
            .into(),
            if view.managed { "kctl" } else { "others" }.into(),
            if view.state.is_empty() {
                "-".into()
            } else {
                with_symbol(&view.state)
            },
            config.id,
        ]
    };
    build_table(
        &[
            "PLUGIN",
            "SCOPE",
            "NAME",
            "ENABLED",
            "MANAGED BY",
            "STATE",
            "ID",
        ],
        views.iter().map(row),
    )
}

fn scope(config: &PluginConfig) -> String {
    entry(config)
        .map(|entry| entry.scope.describe())
        .unwrap_or_default()
}

/// Whether a user means this configuration by `word`: the plugin, the id or the instance name.
pub fn is_meant(config: &PluginConfig, word: &str) -> bool {
    [&config.plugin, &config.id, &config.instance_name]
        .iter()
        .any(|name| *name == word)
}

pub fn not_found(word: &str) -> Fault {
    Fault::new(
        Code::CONFIG_NOT_FOUND,
        format!("there is no plugin configuration {word}"),
    )
    .hint("kctl config list")
}

pub fn scope_of(args: &ScopeArgs) -> ConfigScope {
    let [service, route, consumer, consumer_group] = parts(args).map(Option::unwrap_or_default);
    ConfigScope {
        service,
        route,
        consumer,
        consumer_group,
    }
}

fn parts(args: &ScopeArgs) -> [Option<String>; 4] {
    [
        &args.service,
        &args.route,
        &args.consumer,
        &args.consumer_group,
    ]
    .map(Clone::clone)
}

pub async fn get(ctx: &CommandContext, args: ConfigGetArgs) -> Outcome {
    let wanted = parts(&args.scope);
    let request = args.effective.then(|| scope_of(&args.scope));
    if request == Some(ConfigScope::default()) {
        let hint = "kctl config get --effective --route NAME";
        return Err(CliError::usage(
            Code::TARGET_REQUIRED,
            "--effective needs a service, route or consumer",
            hint,
        ));
    }

    let mut found = configs(ctx, &args.group.group, args.with_secrets, request).await?;
    found.retain(|view| {
        let config = view.config.clone().unwrap_or_default();
        let scope = [
            &config.service,
            &config.route,
            &config.consumer,
            &config.consumer_group,
        ];
        let same = wanted
            .iter()
            .zip(scope)
            .all(|(wanted, is)| wanted.as_ref().is_none_or(|w| w == is));
        args.name
            .as_ref()
            .is_none_or(|word| is_meant(&config, word))
            && if args.effective {
                view.effective.is_some()
            } else {
                same
            }
    });

    if let (true, Some(word)) = (found.is_empty(), &args.name) {
        return Err(not_found(word).into());
    }

    if !ctx.printer.is_table() {
        return print(ctx, &found, Vec::new);
    }
    if args.effective {
        return ctx.printer.text(&ctx.printer.table(&effective(&found)));
    }
    ctx.printer.text(&deck_file(&found))
}

/// The configurations as a decK file.
fn deck_file(views: &[ConfigView]) -> String {
    let entries: Vec<_> = views
        .iter()
        .filter_map(|view| entry(view.config.as_ref()?).ok())
        .collect();
    deck::write(&entries, &Default::default())
}

fn effective(views: &[ConfigView]) -> Table {
    let row = |view: &ConfigView| {
        let config = view.config.clone().unwrap_or_default();
        let used = if view.effective == Some(true) {
            "✔ yes"
        } else {
            "- no, a more specific one"
        };
        vec![
            config.plugin.clone(),
            used.into(),
            scope(&config),
            config.id,
        ]
    };
    build_table(
        &["PLUGIN", "KONG USES", "SCOPE", "ID"],
        views.iter().map(row),
    )
}

pub async fn export(ctx: &CommandContext, args: ConfigExportArgs) -> Outcome {
    let mut found = configs(ctx, &args.group.group, args.with_secrets, None).await?;
    found.retain(|view| view.managed || args.all);
    let text = deck_file(&found);
    if ctx.printer.is_table() {
        return ctx.printer.text(&text);
    }
    let file: Value =
        serde_norway::from_str(&text).map_err(|e| Fault::new(Code::INTERNAL, e.to_string()))?;
    ctx.printer.one(&file, "config", String::new)
}
