//! The arguments and help texts of `kctl plugin history | undo | pin | unpin`.

use clap::Args;
use kctl_client::names::{NameKind, TakesName as _};
use kctl_client::options::{FlowArgs, RolloutArgs, TargetArgs};

#[derive(Clone, Debug, Args)]
pub struct GroupPluginArgs {
    /// Name of the plugin.
    #[arg(takes_name = NameKind::Plugin)]
    pub name: String,
    /// Group of the plugin. Default: the group named default.
    #[arg(long, default_value = "", hide_default_value = true, takes_name = NameKind::Group)]
    pub group: String,
}

#[derive(Clone, Debug, Args)]
pub struct UndoArgs {
    /// Name of the plugin.
    #[arg(takes_name = NameKind::Plugin)]
    pub name: String,
    /// More plugins, which go back in the same change.
    #[arg(value_name = "NAME", value_parser = parse_further_name, conflicts_with = "to", takes_name = NameKind::Plugin)]
    pub more_names: Vec<String>,
    /// Revision to restore, a number from `kctl plugin history`. Default: the one before the
    /// newest.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub to: Option<u32>,
    /// Go back even if the release rejects configurations that the plugin has in Kong.
    #[arg(long)]
    pub force_config: bool,
    /// Go back even if the release lacks a migration whose teardown has run.
    #[arg(long)]
    pub force_migrations: bool,
    #[command(flatten)]
    pub target: TargetArgs,
    #[command(flatten)]
    pub rollout: RolloutArgs,
    #[command(flatten)]
    pub flow: FlowArgs,
}

impl UndoArgs {
    pub fn names(&self) -> Vec<String> {
        let mut names = vec![self.name.clone()];
        names.extend_from_slice(&self.more_names);
        names
    }
}

/// Users of Helm put the revision after the name.
fn parse_further_name(text: &str) -> Result<String, String> {
    match text.parse::<u32>() {
        Ok(revision) => Err(format!("to name a revision, write --to {revision}")),
        Err(_) => Ok(text.to_owned()),
    }
}

#[derive(Clone, Debug, Args)]
pub struct PinArgs {
    #[command(flatten)]
    pub plugin: GroupPluginArgs,
    /// Show what would change; change nothing.
    #[arg(long)]
    pub dry_run: bool,
}
