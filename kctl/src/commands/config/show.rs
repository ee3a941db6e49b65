//! `kctl config list | get | export`: prints plugin configurations, as a table or as a decK file.
//!
//! A configuration's scope is the service, route, consumer and consumer group that it applies to.
//! Of a plugin's configurations that apply to a request, Kong uses the most specific.

use std::collections::BTreeSet;

use kctl_apply::change::compare;
use kctl_apply::inline_json::inline_json;
use kctl_client::client::ConfigApi;
use kctl_client::names::{NameKind, explain_empty_list};
use kctl_client::output::{Table, build_table, warn, with_symbol};
use kctl_client::query::group_plugins;
use kctl_client::request::group_name;
use kctl_client::{CliError, CommandContext, CommandOutcome};
use kctl_kong_config::deck;
use kctl_kong_config::message::parse_entry;
use kctl_protocol::codes::Code;
use kctl_protocol::configs::ConfigState;
use kctl_protocol::fault::Fault;
use kctl_protocol::plural;
use kctl_protocol::proto::v1::{
    ConfigScope, ConfigView, ConfigsRequest, ListConfigsRequest, PluginConfig,
};
use kctl_protocol::spelling::did_you_mean;
use serde_json::Value;

use super::caveats::{warn_of_ordering, warn_of_unknown_fields};
use crate::cli::{ConfigExportArgs, ConfigGetArgs, ConfigListArgs, ScopeArgs};

/// Fetches all configurations of a group, with their secrets masked.
pub(crate) async fn fetch_configs(
    ctx: &CommandContext,
    group: &str,
) -> Result<Vec<ConfigView>, Fault> {
    let with_secrets = false;
    request_configs(ctx, group, with_secrets, None).await
}

/// With a `scope`, each view's `effective` says what happens to a request in that scope: Kong uses
/// the configuration (`Some(true)`), a more specific one wins (`Some(false)`), or it does not apply
/// (`None`).
async fn request_configs(
    ctx: &CommandContext,
    group: &str,
    with_secrets: bool,
    scope: Option<ConfigScope>,
) -> Result<Vec<ConfigView>, Fault> {
    let request = ListConfigsRequest {
        group: group.to_owned(),
        with_secrets,
        request: scope,
        exact_scope: false,
    };
    Ok(ctx.client.unary(ConfigApi::list, request).await?.configs)
}

pub(crate) async fn list(ctx: &CommandContext, args: ConfigListArgs) -> CommandOutcome {
    let mut views = fetch_configs(ctx, &args.group.group).await?;
    warn_of_ordering(ctx, &args.group.group, &views).await;
    if args.managed {
        views.retain(|view| view.managed);
    }
    if let Some(plugin) = &args.plugin {
        views.retain(|view| view.config.as_ref().is_some_and(|c| c.plugin == *plugin));
        if views.is_empty() {
            explain_empty_list(ctx, NameKind::Plugin, plugin).await;
        }
    }
    print(ctx, &views, || table(&views))
}

fn print(
    ctx: &CommandContext,
    views: &[ConfigView],
    table: impl FnOnce() -> Table,
) -> CommandOutcome {
    let output: Vec<_> = views.iter().map(inline_json).collect();
    let name = |view: &Value| {
        format!(
            "config/{}",
            view["config"]["id"].as_str().unwrap_or_default()
        )
    };
    ctx.printer.print_list(&output, name, |_| table())
}

fn table(views: &[ConfigView]) -> Table {
    let row = |view: &ConfigView| {
        let config = view.config.clone().unwrap_or_default();
        let is_enabled = config.enabled.unwrap_or(true);
        vec![
            config.plugin.clone(),
            describe_scope(&config),
            config.instance_name,
            if is_enabled { "yes" } else { "no" }.into(),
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

pub fn describe_scope(config: &PluginConfig) -> String {
    parse_entry(config)
        .map(|entry| entry.scope.describe())
        .unwrap_or_default()
}

/// Whether `word` is the configuration's plugin, id or instance name.
pub fn has_name(config: &PluginConfig, word: &str) -> bool {
    [&config.plugin, &config.id, &config.instance_name]
        .iter()
        .any(|name| *name == word)
}

/// Warns of each service, route or consumer in `scope` that Kong lacks. A listing would not report
/// them. So this asks the leader for the diff of a made-up configuration with that scope.
pub(super) async fn warn_of_unknown_scope(ctx: &CommandContext, group: &str, scope: &ScopeArgs) {
    // Any plugin will do, if every Kong has it.
    const ANY_PLUGIN: &str = "request-termination";
    if parse_scope(scope) == ConfigScope::default() {
        return;
    }
    let request = ConfigsRequest {
        group: group.to_owned(),
        configs: vec![build_empty_config(ANY_PLUGIN, scope)],
        ..ConfigsRequest::default()
    };
    // A failure only loses the warning.
    let mut problems = compare(ctx, &request).await.unwrap_or_default().problems;
    problems.retain(|problem| problem.code == Code::CONFIG_REFERENCE_UNKNOWN);
    warn(problems.iter().map(|problem| &problem.message));
}

pub fn build_empty_config(plugin: &str, scope: &ScopeArgs) -> PluginConfig {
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

pub fn not_found_error(word: &str, existing: &[ConfigView]) -> Fault {
    let configs = existing.iter().flat_map(|view| &view.config);
    let names = configs.flat_map(|config| [&config.plugin, &config.id, &config.instance_name]);
    let similar = did_you_mean(word, names);
    Fault::new(
        Code::CONFIG_NOT_FOUND,
        format!("there is no plugin configuration {word}{similar}"),
    )
    .hint("kctl config list")
}

pub fn parse_scope(args: &ScopeArgs) -> ConfigScope {
    ConfigScope {
        service: args.service.clone().unwrap_or_default(),
        route: args.route.clone().unwrap_or_default(),
        consumer: args.consumer.clone().unwrap_or_default(),
        consumer_group: args.consumer_group.clone().unwrap_or_default(),
    }
}

/// The entities that a configuration applies to; a part that it does not have is empty.
pub fn scope_parts(config: &PluginConfig) -> [&String; 4] {
    [
        &config.service,
        &config.route,
        &config.consumer,
        &config.consumer_group,
    ]
}

/// Whether the configuration has every part of the scope that the command line names.
pub fn matches_scope(config: &PluginConfig, args: &ScopeArgs) -> bool {
    let filters = [
        &args.service,
        &args.route,
        &args.consumer,
        &args.consumer_group,
    ];
    filters
        .iter()
        .zip(scope_parts(config))
        .all(|(filter, part)| filter.as_ref().is_none_or(|name| name == part))
}

pub(crate) async fn get(ctx: &CommandContext, args: ConfigGetArgs) -> CommandOutcome {
    let request_scope = args.effective.then(|| parse_scope(&args.scope));
    let is_scope_missing = request_scope == Some(ConfigScope::default());
    if is_scope_missing {
        let hint = "kctl config get --effective --route NAME";
        return Err(CliError::usage(
            Code::TARGET_REQUIRED,
            "--effective needs a service, route or consumer",
            hint,
        ));
    }

    let all = request_configs(ctx, &args.group.group, args.with_secrets, request_scope).await?;
    warn_of_ordering(ctx, &args.group.group, &all).await;
    let (views, others): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|view| is_selected(view, &args));
    // Global configurations apply even to a route that does not exist.
    if views.is_empty() || args.effective {
        warn_of_unknown_scope(ctx, &args.group.group, &args.scope).await;
    }
    warn_of_unknown_fields(&views);

    if views.is_empty()
        && let Some(word) = &args.name
    {
        return Err(not_found_error(word, &others).into());
    }

    if !ctx.printer.is_table() {
        // Formats such as JSON never render the table, so an empty one will do.
        return print(ctx, &views, Table::new);
    }
    if args.effective {
        return ctx
            .printer
            .print_text(&ctx.printer.render_table(&effective_table(&views)));
    }
    ctx.printer.print_text(&to_deck_file(&views))
}

/// Whether a configuration has the name and the scope that `kctl config get` asks for.
fn is_selected(view: &ConfigView, args: &ConfigGetArgs) -> bool {
    let config = view.config.clone().unwrap_or_default();
    if let Some(word) = &args.name
        && !has_name(&config, word)
    {
        return false;
    }
    if args.effective {
        // It applies to the scope, even if a more specific configuration wins.
        view.effective.is_some()
    } else {
        matches_scope(&config, &args.scope)
    }
}

/// The configurations as a decK file.
fn to_deck_file(views: &[ConfigView]) -> String {
    let entries: Vec<_> = views
        .iter()
        .filter_map(|view| parse_entry(view.config.as_ref()?).ok())
        .collect();
    let no_select_tags = BTreeSet::new();
    deck::write(&entries, &no_select_tags)
}

fn effective_table(views: &[ConfigView]) -> Table {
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
            describe_scope(&config),
            config.id,
        ]
    };
    build_table(
        &["PLUGIN", "KONG USES", "SCOPE", "ID"],
        views.iter().map(row),
    )
}

pub(crate) async fn export(ctx: &CommandContext, args: ConfigExportArgs) -> CommandOutcome {
    let mut views = request_configs(ctx, &args.group.group, args.with_secrets, None).await?;
    let unmanaged = views.iter().filter(|view| !view.managed).count();
    if unmanaged > 0 {
        warn([describe_unmanaged(unmanaged, &args)]);
    }
    views.retain(|view| view.managed || args.all);
    if args.with_plugins {
        // A configuration is suspended if its plugin is not installed. A file with it could not be
        // applied.
        views.retain(|view| view.state != ConfigState::Suspended);
    }
    warn_of_unknown_fields(&views);
    let mut text = to_deck_file(&views);
    if args.with_plugins {
        text += &describe_installed_plugins(ctx, &args.group.group).await?;
    }
    print_deck_file(ctx, &text)
}

fn describe_unmanaged(count: usize, args: &ConfigExportArgs) -> String {
    let configs = plural::count(count, "configuration");
    if args.all {
        format!("the file has {configs} that kctl does not manage; its first apply needs --adopt")
    } else {
        format!("the file lacks {configs} that kctl does not manage; to export all, add --all")
    }
}

/// The section of a decK file that asks for the group's plugins in their installed versions.
async fn describe_installed_plugins(ctx: &CommandContext, group: &str) -> CommandOutcome<String> {
    let installed = group_plugins(ctx, group_name(group)).await?;
    let requirements = installed.into_iter().map(|plugin| deck::PluginRequirement {
        name: plugin.name,
        version: Some(plugin.version),
        source: plugin.origin.map(|origin| origin.rock),
        place: deck::FilePosition::default(),
    });
    Ok(deck::write_requirements(&Vec::from_iter(requirements)))
}

/// Prints the YAML unchanged in the default format, `table`, and converts it for any other.
fn print_deck_file(ctx: &CommandContext, yaml: &str) -> CommandOutcome {
    if ctx.printer.is_table() {
        return ctx.printer.print_text(yaml);
    }
    // kctl has written this text, and a large gateway would exceed the default budget.
    let options = serde_saphyr::serde_yaml! { budget: None };
    let file: Value = serde_saphyr::from_str_with_options(yaml, options)
        .map_err(|e| Fault::new(Code::INTERNAL, e.to_string()))?;
    let no_text_for_tables = String::new;
    ctx.printer.print_value(&file, "config", no_text_for_tables)
}
