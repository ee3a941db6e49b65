//! The arguments and help texts of `kctl group …`.

use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use kctl_client::names::{NameKind, TakesName as _};
use kctl_client::options::{ImmediateArgs, parse_max_watch};
use kctl_protocol::proto::v1::SecretFields;
use kctl_protocol::signature;

#[derive(Debug, Subcommand)]
pub enum GroupCommand {
    /// List groups. A group is all nodes that share one Kong database.
    List,
    /// Change the settings of a group.
    Set(SetGroupArgs),
    /// Start no further changes in a group until `unhold`.
    Hold(GroupArgs),
    /// Allow changes in a held group again.
    Unhold(GroupArgs),
}

#[derive(Clone, Debug, Args)]
pub struct GroupArgs {
    /// Name of the group.
    #[arg(default_value = "default", takes_name = NameKind::Group)]
    pub group: String,
    #[command(flatten)]
    pub change: ImmediateArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ConfigDrift {
    /// Show the difference in `kctl status`.
    Report,
    /// Restore the configurations.
    Heal,
}

fn parse_secret_fields(text: &str) -> Result<SecretFields, String> {
    let (plugin, paths) = text.split_once('=').ok_or("expected PLUGIN=FIELD,FIELD")?;
    let paths = paths
        .split(',')
        .map(str::trim)
        .filter(|path| !path.is_empty())
        .map(str::to_owned)
        .collect();
    Ok(SecretFields {
        plugin: plugin.trim().to_owned(),
        paths,
    })
}

/// Reads a key from a file, or the text as a key.
fn read_public_key(text: &str) -> Result<String, String> {
    let read = kctl_net::file::read_settings(text).unwrap_or_else(|_| text.to_owned());
    signature::parse_public_key(&read).map_err(|fault| fault.message)
}

#[derive(Clone, Debug, Args)]
#[group(skip)]
#[command(group(ArgGroup::new("what").required(true).multiple(true)))]
pub struct SetGroupArgs {
    /// Name of the group.
    #[arg(default_value = "default", takes_name = NameKind::Group)]
    pub group: String,
    /// Allow changes of running plugins only in this weekly window; repeatable.
    ///
    /// Examples: `Mon-Fri 22:00-04:00`, `daily 01:30-05:00 +02:00`. Times are in UTC unless they
    /// have an offset. The new windows replace all existing ones.
    #[arg(
        long = "window",
        value_name = "WINDOW",
        group = "what",
        conflicts_with = "no_windows"
    )]
    pub windows: Vec<String>,
    /// Remove all maintenance windows; changes are allowed at any time.
    #[arg(long, group = "what")]
    pub no_windows: bool,
    /// Start changes only while kctl knows exactly this many nodes; 0 turns the check off.
    #[arg(long, value_name = "N", group = "what")]
    pub expect_nodes: Option<u32>,
    /// Allow this group to share its database with another group.
    #[arg(long, group = "what", conflicts_with = "no_shared_database")]
    pub shared_database: bool,
    /// Require a database that no other group uses.
    #[arg(long, group = "what")]
    pub no_shared_database: bool,
    /// On nodes without a database, write plugin configurations into their declarative files.
    ///
    /// kctl replaces only its own entries. The file from before the first change stays beside the
    /// new one.
    #[arg(long, group = "what", conflicts_with = "no_own_config")]
    pub own_config: bool,
    /// Leave the declarative files alone.
    #[arg(long, group = "what")]
    pub no_own_config: bool,
    /// What to do when others change plugin configurations that kctl manages.
    #[arg(long, value_enum, value_name = "ACTION", group = "what")]
    pub config_drift: Option<ConfigDrift>,
    /// Limit each wait for traffic, from 0s to 10m, unless a change has its own --max-watch.
    #[arg(
        long = "max-watch",
        value_name = "DURATION",
        group = "what",
        conflicts_with = "default_max_watch",
        value_parser = parse_max_watch
    )]
    pub max_watch_ms: Option<u64>,
    /// Limit each wait for traffic to 30s again.
    #[arg(long, group = "what")]
    pub default_max_watch: bool,
    /// Treat these fields of a plugin's configurations as secret; repeatable.
    ///
    /// Example: `my-auth=config.token,config.targets.*.key`. The fields replace the former ones of
    /// this plugin; `my-auth=` removes them. Fields that the plugin's schema marks as encrypted or
    /// as references to a vault are secret anyway.
    #[arg(
        long = "secret-fields",
        value_name = "PLUGIN=FIELDS",
        group = "what",
        value_parser = parse_secret_fields
    )]
    pub secret_fields: Vec<SecretFields>,
    /// Accept only plugins that this key signed: a file from `kctl plugin keygen` or minisign, or
    /// the public key itself; repeatable.
    ///
    /// The keys replace all existing ones. Agents check the signatures too, before a plugin's files
    /// get onto the node.
    #[arg(
        long = "signed-by",
        value_name = "KEY",
        group = "what",
        conflicts_with = "no_signed_by",
        value_parser = read_public_key,
        value_hint = clap::ValueHint::FilePath
    )]
    pub signed_by: Vec<String>,
    /// Accept plugins without a signature again.
    #[arg(long, group = "what")]
    pub no_signed_by: bool,
    #[command(flatten)]
    pub change: ImmediateArgs,
}
