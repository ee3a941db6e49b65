//! The configurations of a plugin in Kong, and how they differ from what kctl stored.
//!
//! An agent reads them from Kong for each request, in the viewer's name and with secret values hidden.

use askama::Template;
use kctl_shared::attention::group_flag;
use kctl_shared::codes::{Code, Topic};
use kctl_shared::configs::{ConfigState, is_about_file};
use kctl_shared::fault::Fault;
use kctl_shared::plural;
use kctl_shared::proto::v1::{
    ConfigHistoryRequest, ConfigHistoryResponse, ConfigView, GroupView, ListConfigsRequest,
    ListConfigsResponse, PluginConfig,
};

use super::badge::StateBadge;
use super::code::CodeLink;
use super::fix::Fix;
use super::visit::Cached;
use super::{Visit, clip};
use crate::plugin_config::entry;

const LISTED: usize = 50;

/// What a live page compares to see that configurations may have changed: the group, whether an operation runs, and the number
/// of problems, because drift is one.
type Key = (Option<GroupView>, bool, usize);

#[derive(Default)]
pub(super) struct ConfigsSource {
    list: Cached<Key, ListConfigsResponse>,
    history: Cached<Key, ConfigHistoryResponse>,
}

#[derive(Debug, Template)]
#[template(path = "configs.html")]
pub(super) struct Configs {
    rows: Result<Vec<Row>, Fault>,
    /// Number of configurations that are not listed.
    more: usize,
    /// One sentence for each change that was made in Kong without kctl.
    drift: Vec<String>,
    command: Fix,
}

#[derive(Debug)]
struct Row {
    config: PluginConfig,
    scope: String,
    managed: bool,
    state: String,
}

impl ConfigsSource {
    pub async fn read(&mut self, visit: &Visit, group: &str, is_changing: bool) -> Configs {
        let of_group = visit.view.groups.iter().find(|g| g.name == group);
        let codes = visit
            .view
            .attention
            .iter()
            .map(|item| Code::parse(&item.code));
        let problems = codes
            .filter(|code| code.is_about(Topic::Configs) || is_about_file(code))
            .count();
        let key = (of_group.cloned(), is_changing, problems);
        let mut lister = visit.configs();
        let mut historian = visit.configs();
        let (list, history) = tokio::join!(
            self.list.get(
                key.clone(),
                lister.list(ListConfigsRequest {
                    group: group.into(),
                    ..Default::default()
                })
            ),
            self.history.get(
                key,
                historian.history(ConfigHistoryRequest {
                    group: group.into()
                })
            ),
        );

        let is_own = |view: &&ConfigView| {
            view.config
                .as_ref()
                .is_some_and(|config| config.plugin == visit.name)
        };
        let mut own: Vec<_> = list
            .iter()
            .flat_map(|list| &list.configs)
            .filter(is_own)
            .collect();
        own.sort_by_key(|view| {
            view.state == ConfigState::Foreign || view.state == ConfigState::InSync
        });
        let rows = own.iter().take(LISTED).map(|view| Row::new(view)).collect();

        let names_it = |line: &&String| line.split([' ', ':', ',']).any(|word| word == visit.name);
        Configs {
            rows: list.as_ref().map(|_| rows).map_err(Clone::clone),
            more: own.len().saturating_sub(LISTED),
            drift: history
                .iter()
                .flat_map(|history| &history.drift)
                .filter(names_it)
                .cloned()
                .collect(),
            command: Fix::new(&format!(
                "kctl config list --plugin {}{}",
                visit.name,
                group_flag(group)
            )),
        }
    }
}

impl Row {
    fn new(view: &ConfigView) -> Self {
        let config = view.config.clone().unwrap_or_default();
        let scope = entry(&config)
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
