//! The part of a plugin's dashboard page that lists its configurations in Kong, and how they differ
//! from what kctl stored.
//!
//! An agent reads them from Kong for each request, in the viewer's name and with secret values
//! hidden.

use askama::Template;
use kctl_kong_config::message::parse_entry;
use kctl_protocol::codes::{Code, Topic};
use kctl_protocol::configs::{ConfigState, is_declarative_file_error};
use kctl_protocol::fault::Fault;
use kctl_protocol::plural;
use kctl_protocol::proto::v1::{
    ChangeView, ConfigHistoryRequest, ConfigHistoryResponse, ConfigView, GroupView,
    ListConfigsRequest, ListConfigsResponse, PluginConfig,
};
use kctl_protocol::suggestion::SuggestedCommand;

use super::PageRequest;
use super::advice::Advice;
use super::badge::StateBadge;
use super::code::CodeLink;
use super::frame::clip;
use super::request::Cached;

const MAX_ROWS: usize = 50;

/// An open page is rendered again after every change of the cluster. Reading from Kong is too
/// expensive for that, so the answers are cached until they are old or one of these values changes.
#[derive(Clone, PartialEq)]
struct CacheKey {
    group: Option<GroupView>,
    has_running_operation: bool,
    /// The number of problems with configurations in the cluster's status, which include drift.
    config_problems: usize,
    /// The group's latest changes, which may have written configurations.
    changes: Vec<ChangeView>,
}

impl CacheKey {
    fn new(request: &PageRequest, group: &str, has_running_operation: bool) -> Self {
        let view = &request.view;
        let config_problems = view
            .attention
            .iter()
            .map(|problem| Code::parse(&problem.code))
            .filter(|code| code.is_about(Topic::Configs) || is_declarative_file_error(code))
            .count();
        Self {
            group: view.groups.iter().find(|g| g.name == group).cloned(),
            has_running_operation,
            config_problems,
            changes: view
                .changes
                .iter()
                .filter(|change| change.group == group)
                .cloned()
                .collect(),
        }
    }
}

/// The cached answers of one live page.
#[derive(Default)]
pub(super) struct ConfigsSource {
    list: Cached<CacheKey, ListConfigsResponse>,
    history: Cached<CacheKey, ConfigHistoryResponse>,
}

#[derive(Debug, Template)]
#[template(path = "configs.html")]
pub(super) struct Configs {
    rows: Result<Vec<Row>, Fault>,
    /// Number of configurations that are not listed.
    more: usize,
    /// One sentence for each change that was made in Kong without kctl.
    drift: Vec<String>,
    command: Advice,
}

#[derive(Debug)]
struct Row {
    config: PluginConfig,
    scope: String,
    managed: bool,
    state: String,
}

impl ConfigsSource {
    /// Lists the configurations in `group` of the plugin that the request names.
    pub async fn read(
        &mut self,
        request: &PageRequest,
        group: &str,
        has_running_operation: bool,
    ) -> Configs {
        let key = CacheKey::new(request, group, has_running_operation);
        let list_request = ListConfigsRequest {
            group: group.into(),
            ..Default::default()
        };
        let history_request = ConfigHistoryRequest {
            group: group.into(),
        };
        let mut list_client = request.config_client();
        let mut history_client = request.config_client();
        let (list, history) = tokio::join!(
            self.list.get(key.clone(), list_client.list(list_request)),
            self.history
                .get(key, history_client.history(history_request)),
        );

        let plugin = &request.name;
        let (rows, more) = match list {
            Ok(list) => {
                let configs = select_configs(list, plugin);
                let more = configs.len().saturating_sub(MAX_ROWS);
                let rows: Vec<Row> = configs.into_iter().take(MAX_ROWS).map(Row::new).collect();
                (Ok(rows), more)
            }
            Err(fault) => (Err(fault.clone()), 0),
        };
        let drift = match history {
            Ok(history) => select_drift(history, plugin),
            Err(_) => Vec::new(),
        };
        let command = SuggestedCommand::new("config list")
            .arg(plugin)
            .group(group);
        Configs {
            rows,
            more,
            drift,
            command: Advice::new(&command.to_string()),
        }
    }
}

/// The response describes the drift of the whole group. Returns the sentences about `plugin`.
fn select_drift(history: &ConfigHistoryResponse, plugin: &str) -> Vec<String> {
    history
        .drift
        .iter()
        .filter(|sentence| mentions_plugin(sentence, plugin))
        .cloned()
        .collect()
}

/// Returns the configurations of `plugin`, beginning with those that need attention.
fn select_configs<'a>(list: &'a ListConfigsResponse, plugin: &str) -> Vec<&'a ConfigView> {
    let (mut first, rest): (Vec<_>, Vec<_>) = list
        .configs
        .iter()
        .filter(|view| {
            view.config
                .as_ref()
                .is_some_and(|config| config.plugin == plugin)
        })
        .partition(|view| needs_attention(view));
    first.extend(rest);
    first
}

/// Whether kctl manages the configuration, and it is not in sync with Kong.
fn needs_attention(view: &ConfigView) -> bool {
    view.state != ConfigState::Foreign && view.state != ConfigState::InSync
}

fn mentions_plugin(sentence: &str, plugin: &str) -> bool {
    sentence.split([' ', ':', ',']).any(|word| word == plugin)
}

impl Row {
    fn new(view: &ConfigView) -> Self {
        let config = view.config.clone().unwrap_or_default();
        let scope = parse_entry(&config)
            .map(|entry| entry.scope.describe())
            .unwrap_or_default();
        Self {
            config,
            scope,
            managed: view.managed,
            state: view.state.clone(),
        }
    }
}
