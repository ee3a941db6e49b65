//! The arguments and help texts of `kctl auth …` and `kctl context …`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use kctl_client::global_flags::complete_contexts;
use kctl_client::names::{NameKind, TakesName as _};
use kctl_client::options::{ReasonArgs, parse_duration};

#[derive(Debug, Subcommand)]
pub enum AuthCommand {
    /// Log in to a control plane and remember it as the current context.
    Login(LoginArgs),
    /// Revoke the token of the current context and forget it.
    Logout,
    /// Show who you are for the control plane, and what you may do.
    #[command(name = "whoami")]
    WhoAmI,
    /// Create, list and revoke tokens.
    #[command(subcommand)]
    Token(TokenCommand),
}

#[derive(Clone, Debug, Args)]
pub struct LoginArgs {
    /// gRPC URL of a member. Default: that of the current context.
    pub url: Option<String>,
    /// The token, as the first member or `auth token create` printed it. Default: KCTL_TOKEN, then
    /// standard input.
    #[arg(long)]
    pub token: Option<String>,
    /// PEM file with the authority of the members' certificates, for a token that does not name it.
    #[arg(long, value_name = "FILE")]
    pub ca_file: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a token for a person or a script. It is shown only once.
    Create(TokenArgs),
    /// List tokens, without their secrets.
    List,
    /// Revoke a token. All members reject it within seconds.
    Revoke {
        /// Id of the token, as `token list` shows it.
        #[arg(takes_name = NameKind::Token)]
        id: String,
        #[command(flatten)]
        reason: ReasonArgs,
    },
}

#[derive(Clone, Debug, Args)]
pub struct TokenArgs {
    /// What it may do: viewer (read), operator (change plugins, configurations and nodes) or admin
    /// (everything).
    #[arg(long, value_parser = ["viewer", "operator", "admin"])]
    pub role: String,
    /// Limit changes to this group.
    #[arg(long, default_value = "", hide_default_value = true, takes_name = NameKind::Group)]
    pub group: String,
    /// What it is for. The audit log shows it as the author of changes.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub name: String,
    #[command(flatten)]
    pub creation: TtlArgs,
}

#[derive(Clone, Debug, Args)]
pub struct TtlArgs {
    /// How long it is valid.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "1h")]
    pub ttl: Duration,
    #[command(flatten)]
    pub reason: ReasonArgs,
}

#[derive(Debug, Subcommand)]
pub enum JoinTokenCommand {
    /// Print the command with which new machines join.
    Create(JoinTokenArgs),
}

#[derive(Clone, Debug, Args)]
pub struct JoinTokenArgs {
    /// Group that the nodes join. Default: the group named default.
    #[arg(long, default_value = "", hide_default_value = true, takes_name = NameKind::Group)]
    pub group: String,
    /// How many machines may join with it; for nodes also `unlimited`.
    #[arg(long, default_value_t = 1, value_parser = parse_uses)]
    pub uses: u32,
    #[command(flatten)]
    pub creation: TtlArgs,
}

#[derive(Debug, Subcommand)]
pub enum CaCommand {
    /// Create a new certificate authority. Members and agents get new certificates by themselves.
    Rotate(RotateArgs),
    /// Print the authorities of the members' certificates as PEM, e.g. for curl --cacert.
    Show,
}

#[derive(Clone, Debug, Args)]
#[command(group = clap::ArgGroup::new("forced").args(["retire", "ca_file"]))]
pub struct RotateArgs {
    /// Do not create another one, but stop accepting certificates of former authorities.
    #[arg(long)]
    pub retire: bool,
    /// Use your own next authority: its certificate, followed by those up to the root, as PEM.
    #[arg(long, value_name = "FILE", requires = "ca_key_file")]
    pub ca_file: Option<PathBuf>,
    /// The key of that authority.
    #[arg(long, value_name = "FILE", requires = "ca_file")]
    pub ca_key_file: Option<PathBuf>,
    /// Retire them although nodes are away, or accept an authority with another root.
    ///
    /// Nodes that are away need a join token afterwards. With another root, people also log in
    /// again with --ca-file.
    #[arg(long, requires = "forced")]
    pub force: bool,
    #[command(flatten)]
    pub reason: ReasonArgs,
}

#[derive(Debug, Subcommand)]
pub enum ContextCommand {
    /// List the control planes in the configuration file.
    List,
    /// Make a context the current one.
    Use {
        /// Its name.
        #[arg(add = complete_contexts())]
        name: String,
    },
    /// Create or change a context.
    Set {
        /// Its name.
        #[arg(add = complete_contexts())]
        name: String,
        /// gRPC URL of a member; repeatable.
        #[arg(long = "endpoint", value_name = "URL", required = true)]
        endpoints: Vec<String>,
        /// PEM file with the authority of the members' certificates.
        #[arg(long, value_name = "FILE")]
        ca_file: Option<PathBuf>,
    },
}

fn parse_uses(text: &str) -> Result<u32, String> {
    match text {
        "unlimited" => Ok(kctl_protocol::certificate::UNLIMITED_USES),
        number => number
            .parse()
            .map_err(|_| "give a number, or unlimited".to_owned()),
    }
}
