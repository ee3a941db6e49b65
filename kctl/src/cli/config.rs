//! The arguments and help texts of `kctl config …` and `kctl diff`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use kctl_apply::args::{ConfigGroupArgs, FilePluginsArgs, FilesArgs};
use kctl_client::names::{NameKind, TakesName as _};
use kctl_client::options::{AcceptArg, FlowArgs, WatchArgs};

#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// List the plugin configurations in Kong.
    List(ConfigListArgs),
    /// Show plugin configurations with all their values.
    Get(ConfigGetArgs),
    /// Create or change the configuration of a plugin.
    Set(ConfigSetArgs),
    /// Delete plugin configurations.
    Delete(ConfigIdsArgs),
    /// Manage plugin configurations that were created without kctl.
    ///
    /// Nothing changes in Kong, except that the configurations get the tag `kctl`.
    Adopt(ConfigIdsArgs),
    /// Print plugin configurations as a decK file.
    ///
    /// Secret values are masked. `apply` leaves masked values as they are in Kong.
    Export(ConfigExportArgs),
}

#[derive(Clone, Debug, Args)]
pub struct ConfigWatchArgs {
    #[command(flatten)]
    pub check: WatchArgs,
    /// Do not stop for these intended effects.
    #[arg(
        long,
        value_enum,
        value_name = "EFFECT",
        value_delimiter = ',',
        conflicts_with = "no_traffic_check",
        help_heading = "Rollout"
    )]
    pub accept: Vec<AcceptArg>,
}

/// What a plugin applies to. None: every request.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Scope")]
pub struct ScopeArgs {
    /// Name or id of the service.
    #[arg(long, value_name = "NAME")]
    pub service: Option<String>,
    /// Name or id of the route.
    #[arg(long, value_name = "NAME")]
    pub route: Option<String>,
    /// Username, id or custom id of the consumer.
    #[arg(long, value_name = "NAME")]
    pub consumer: Option<String>,
    /// Name or id of the consumer group.
    #[arg(long, value_name = "NAME")]
    pub consumer_group: Option<String>,
}

#[derive(Clone, Debug, Args)]
pub struct ConfigListArgs {
    /// Only configurations of this plugin.
    #[arg(takes_name = NameKind::Plugin)]
    pub plugin: Option<String>,
    /// Only configurations that kctl manages.
    #[arg(long)]
    pub managed: bool,
    #[command(flatten)]
    pub group: ConfigGroupArgs,
}

#[derive(Clone, Debug, Args)]
pub struct ConfigGetArgs {
    /// Name of a plugin, or the id or instance name of a configuration.
    #[arg(required_unless_present = "effective", takes_name = NameKind::Plugin)]
    pub name: Option<String>,
    /// Show which configurations Kong uses for a request of this scope, and which ones they
    /// override.
    #[arg(long)]
    pub effective: bool,
    /// Show secret values.
    #[arg(long)]
    pub with_secrets: bool,
    #[command(flatten)]
    pub group: ConfigGroupArgs,
    #[command(flatten)]
    pub scope: ScopeArgs,
}

#[derive(Clone, Debug, Args)]
pub struct ConfigSetArgs {
    /// Name of the plugin.
    #[arg(takes_name = NameKind::Plugin)]
    pub plugin: String,
    /// Values to change, such as `minute=5` or `redis.host=cache`; others keep their value.
    ///
    /// Values are JSON or text. Quote JSON for the shell: `'methods=["GET"]'` is a list, and
    /// `'message="404"'` a string. `minute=null` restores the default.
    #[arg(value_name = "FIELD=VALUE", value_parser = parse_field)]
    pub values: Vec<(String, String)>,
    /// Turn the configuration on or off.
    #[arg(long, value_name = "BOOL")]
    pub enabled: Option<bool>,
    /// Unique name for this configuration.
    #[arg(long, value_name = "NAME")]
    pub instance_name: Option<String>,
    /// Restore the values that kctl has stored, if another tool has changed or deleted them.
    #[arg(long, conflicts_with_all = ["values", "enabled", "instance_name"])]
    pub restore: bool,
    #[command(flatten)]
    pub group: ConfigGroupArgs,
    #[command(flatten)]
    pub scope: ScopeArgs,
    #[command(flatten)]
    pub watch: ConfigWatchArgs,
    #[command(flatten)]
    pub flow: FlowArgs,
}

#[derive(Clone, Debug, Args)]
pub struct ConfigIdsArgs {
    /// Ids or instance names of configurations, or names of plugins.
    ///
    /// A plugin's name means its configuration with exactly the given scope; without a scope, its
    /// global one.
    #[arg(required = true, value_name = "NAME", takes_name = NameKind::Plugin)]
    pub ids: Vec<String>,
    #[command(flatten)]
    pub group: ConfigGroupArgs,
    #[command(flatten)]
    pub scope: ScopeArgs,
    #[command(flatten)]
    pub watch: ConfigWatchArgs,
    #[command(flatten)]
    pub flow: FlowArgs,
}

#[derive(Clone, Debug, Args)]
pub struct DiffArgs {
    #[command(flatten)]
    pub files: FilesArgs,
    /// End with exit code 2 if there are differences.
    #[arg(long)]
    pub exit_code: bool,
    /// Save the plan, with its releases and all secret values, for `kctl apply --plan`.
    #[arg(long, value_name = "FILE")]
    pub plan_out: Option<PathBuf>,
    /// Rehearse the plan on one node, and show which requests get other answers.
    #[arg(long, conflicts_with = "no_traffic_check")]
    pub rehearse: bool,
    #[command(flatten)]
    pub plugins: FilePluginsArgs,
}

#[derive(Clone, Debug, Args)]
pub struct ConfigExportArgs {
    /// Also print configurations that kctl does not manage.
    #[arg(long)]
    pub all: bool,
    /// Also list the installed plugins, as `_kctl.plugins`. decK rejects such a file.
    #[arg(long)]
    pub with_plugins: bool,
    /// Print secret values.
    #[arg(long)]
    pub with_secrets: bool,
    #[command(flatten)]
    pub group: ConfigGroupArgs,
}

/// `redis.host=cache`.
fn parse_field(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((path, value)) if !path.is_empty() => Ok((path.to_owned(), value.to_owned())),
        _ => Err("write it as FIELD=VALUE".to_owned()),
    }
}
