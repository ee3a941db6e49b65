//! The arguments and help texts of `kctl history` and `kctl undo`.

use clap::Args;
use kctl_client::complete;
use kctl_client::names::{NameKind, TakesName as _};
use kctl_client::options::{FlowArgs, RolloutArgs};

#[derive(Clone, Debug, Args)]
pub struct HistoryArgs {
    /// Show the files, fields and values of this change.
    #[arg(value_parser = parse_change_id, add = complete::changes())]
    pub id: Option<u32>,
    /// Only the changes that touch this plugin; with an ID, only its files and values.
    #[arg(long, value_name = "NAME", takes_name = NameKind::Plugin)]
    pub plugin: Option<String>,
    /// Group of the changes. Default: the group named default.
    #[arg(long, default_value = "", hide_default_value = true, takes_name = NameKind::Group)]
    pub group: String,
}

#[derive(Clone, Debug, Args)]
pub struct UndoArgs {
    /// The change, a number from `kctl history`. Default: the newest, even if that is an undo.
    #[arg(value_parser = parse_change_id, add = complete::changes())]
    pub id: Option<u32>,
    /// Return to the state after this change: take all later changes back.
    ///
    /// That also overwrites what other tools have set in the configurations of their plugins.
    #[arg(
        long,
        value_name = "ID",
        value_parser = parse_change_id,
        conflicts_with_all = ["id", "overwrite"],
        add = complete::changes()
    )]
    pub to: Option<u32>,
    /// Take back only what was done to this plugin; repeatable. Without an ID: its newest change.
    #[arg(long = "plugin", value_name = "NAME", takes_name = NameKind::Plugin)]
    pub plugins: Vec<String>,
    /// Group of the change. Default: the group named default.
    #[arg(long, default_value = "", hide_default_value = true, takes_name = NameKind::Group)]
    pub group: String,
    /// Take back even the fields and releases that later changes or other tools have replaced.
    #[arg(long)]
    pub overwrite: bool,
    /// Go back even if a former release rejects configurations that its plugin has in Kong.
    #[arg(long)]
    pub force_config: bool,
    /// Go back even if a former release lacks a migration whose teardown has run.
    #[arg(long)]
    pub force_migrations: bool,
    /// To undo a first install on data planes whose control plane has no agent: confirm that it has
    /// no configurations of the plugin.
    #[arg(long)]
    pub configs_gone: bool,
    /// Bring a removed plugin back on all nodes, not only on its former nodes.
    #[arg(long)]
    pub all_nodes: bool,
    #[command(flatten)]
    pub rollout: RolloutArgs,
    #[command(flatten)]
    pub flow: FlowArgs,
}

/// Rejects 0, which the API would read as the newest change.
fn parse_change_id(text: &str) -> Result<u32, String> {
    match text.parse() {
        Ok(0) | Err(_) => Err("changes are numbered from 1; to list them: kctl history".to_owned()),
        Ok(id) => Ok(id),
    }
}
