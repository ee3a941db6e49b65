//! The options of `kctl apply`, most of which `kctl diff` has too. Their doc comments are help
//! texts.

use std::path::PathBuf;

use clap::{ArgGroup, Args};
use kctl_client::names::{NameKind, TakesName as _};
use kctl_client::options::{FlowArgs, LintPolicyArgs, RolloutArgs};
use kctl_install::source::args::RocksArgs;

#[derive(Clone, Debug, Args)]
pub struct ConfigGroupArgs {
    /// Group of the nodes whose Kong is meant. Default: the group named default.
    #[arg(long, default_value = "", hide_default_value = true, takes_name = NameKind::Group)]
    pub group: String,
}

#[derive(Clone, Debug, Args)]
pub struct FilesArgs {
    /// decK file to read, or a directory with such files; `-` for standard input; repeatable.
    ///
    /// kctl uses the plugins in it and leaves all other entities to decK.
    #[arg(short = 'f', long = "file", value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Also delete configurations that kctl manages and that the files lack.
    ///
    /// If the files have `select_tags`, only configurations with all these tags.
    #[arg(long)]
    pub prune: bool,
    /// Also change configurations that were created without kctl, and manage them from now on.
    #[arg(long)]
    pub adopt: bool,
    /// Show the values of `DECK_` variables in the plan, instead of `****`.
    #[arg(long, visible_alias = "no-mask-deck-env-vars-value")]
    pub show_env_values: bool,
    #[command(flatten)]
    pub group: ConfigGroupArgs,
}

impl FilesArgs {
    /// These files for a group, with no other option.
    pub fn with_defaults(files: &[PathBuf], group: Option<&str>) -> Self {
        let group = ConfigGroupArgs {
            group: group.unwrap_or_default().to_owned(),
        };
        Self {
            files: files.to_vec(),
            prune: false,
            adopt: false,
            show_env_values: false,
            group,
        }
    }
}

/// How the plugins of `_kctl.plugins` get onto the nodes, and off them.
#[derive(Clone, Debug, Args)]
pub struct FilePluginsArgs {
    /// Also remove installed plugins that the files neither list in `_kctl.plugins` nor configure.
    #[arg(long)]
    pub prune_plugins: bool,
    /// Install the files' releases even if they reject configurations that the plugins have in Kong
    /// now.
    #[arg(long)]
    pub force_config: bool,
    /// Install the files' releases even if they lack a migration whose teardown has run.
    #[arg(long)]
    pub force_migrations: bool,
    #[command(flatten)]
    pub rocks: RocksArgs,
    #[command(flatten)]
    pub linter: LintPolicyArgs,
    #[command(flatten)]
    pub rollout: RolloutArgs,
}

#[derive(Clone, Debug, Args)]
#[command(group(ArgGroup::new("source").required(true).args(["files", "plan"])))]
pub struct ApplyArgs {
    #[command(flatten)]
    pub files: FilesArgs,
    /// Apply a saved plan. An error if Kong changed since then.
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with_all = [
            "prune", "prune_plugins", "adopt", "group", "force_config", "force_migrations", "lock"
        ]
    )]
    pub plan: Option<PathBuf>,
    #[command(flatten)]
    pub plugins: FilePluginsArgs,
    #[command(flatten)]
    pub flow: FlowArgs,
}
