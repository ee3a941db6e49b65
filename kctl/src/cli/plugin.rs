//! The arguments and help texts of `kctl plugin …`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use kctl_client::names::{NameKind, TakesName as _};
use kctl_client::options::{FlowArgs, LintPolicyArgs, RolloutArgs, TargetArgs};
use kctl_export::args::ExportArgs;
use kctl_install::args::InstallArgs;
use kctl_install::source::args::{SourceArgs, source_unless_installed};
use kctl_lint::KongTarget;
use kctl_trial::args::TryArgs;

use super::installed::InstalledArgs;
use super::release::{PluginDiffArgs, PromoteArgs, PruneArgs, PullArgs};
use super::rocks::{BundleArgs, OutdatedArgs, PushArgs, SearchArgs, VersionsArgs};

#[derive(Debug, Subcommand)]
pub enum PluginCommand {
    /// Create the source files of a new plugin.
    New(NewArgs),
    /// Send requests through a plugin in a temporary Kong; needs no cluster or database.
    ///
    /// It prints each answer, what the upstream got, and the plugin's log lines. The upstream is a
    /// stub. Exit code 1 means that the plugin does not load, throws an error, or gives an
    /// unexpected status. It uses this machine's Kong, 3.0 or later; without one, kctl's stand-in.
    Try(Box<TryArgs>),
    /// Check a plugin the way Kong would load it; needs no Kong.
    ///
    /// Exit code 1 means that Kong would reject the plugin.
    Lint(LintArgs),
    /// Pack a plugin into one file for LuaRocks, tar and kctl.
    ///
    /// The same sources always give the same bytes. A plugin in Go always becomes a .tar.gz.
    Pack(PackArgs),
    /// Write plugins with their dependencies as a plain Lua tree, for an image.
    ///
    /// DIR/kong.env has the variables with which Kong loads them; Kong needs nothing else of kctl.
    /// If Kong is on this machine, a scratch Kong tests them first. The same input always gives the
    /// same bytes.
    Export(Box<ExportArgs>),
    /// Create a key pair to sign plugins with.
    ///
    /// The files have minisign's format. If the variable KCTL_KEY_PASSWORD is set, it protects the
    /// secret key.
    Keygen(KeygenArgs),
    /// Sign a plugin.
    ///
    /// `kctl plugin install` finds the signature beside the source. Signed is the line "NAME
    /// DIGEST", so minisign can make the signature too.
    Sign(SignArgs),
    /// Find rocks whose names contain a word.
    Search(SearchArgs),
    /// List the versions that the rocks servers have of a rock.
    Versions(VersionsArgs),
    /// Write plugins with their dependencies into one archive, to install them without a network.
    ///
    /// The archive is a rocks server with its lock. `kctl plugin install` reads it, and so does
    /// `luarocks --only-server` once it is unpacked.
    Bundle(BundleArgs),
    /// Publish rocks in the directory of a static rocks server.
    Push(PushArgs),
    /// Install or upgrade plugins on the chosen nodes.
    Install(Box<InstallArgs>),
    /// List installed plugins that have a newer version on a rocks server.
    Outdated(OutdatedArgs),
    /// Upgrade installed plugins from their rocks servers.
    ///
    /// Without a target, it changes the nodes that have the plugin. kctl resolves the dependencies
    /// again and rewrites --lock.
    #[command(
        mut_arg("reference", |arg| arg
            .value_name("NAME[@VERSION]")
            .help("The installed plugin. Default version: the newest")
            .long_help(None)
            .takes_name(NameKind::Plugin)),
        mut_arg("dependencies", |arg| arg
            .help("More installed plugins to upgrade in the same reload; \
                   or rocks, archives or directories with Lua modules")
            .long_help(None))
    )]
    Upgrade(Box<InstallArgs>),
    /// Install in one group the release that another group runs.
    ///
    /// The release keeps its digest and its signatures. No sources are needed.
    Promote(Box<PromoteArgs>),
    /// Write a release of the cluster as a rock, or a .tar.gz if it is in Go, with its signature
    /// beside it.
    Pull(PullArgs),
    /// Show the files and schema fields in which a source differs from a release of the cluster.
    Diff(Box<PluginDiffArgs>),
    /// Delete releases from the control plane, and from later backups.
    ///
    /// Releases that a node, an operation or the next undo needs stay. History and audit log keep
    /// their records. `--keep 0 --dry-run` lists all releases with their sizes.
    Prune(PruneArgs),
    /// Remove plugins: delete their configurations, disable them, delete their files.
    Remove(RemoveArgs),
    /// Remove plugins from every node but keep their files.
    ///
    /// `kctl plugin enable` restores the plugins and their configurations; `kctl operation resume`
    /// deletes the files too.
    Disable(RemovalArgs),
    /// Enable a disabled plugin again and restore its configurations.
    ///
    /// With --all-nodes or --node, also install the plugin's current release on nodes that lack it.
    Enable(EnableArgs),
    /// List installed plugins.
    List,
    /// Reject changes of a plugin's version until `unpin`.
    // Its --version is the plugin's.
    #[command(disable_version_flag = true)]
    Pin {
        #[command(flatten)]
        pin: PinArgs,
        /// The only version to allow. Default: the installed one.
        #[arg(long, value_name = "VERSION")]
        version: Option<String>,
    },
    /// Allow version changes of a pinned plugin again.
    Unpin(PinArgs),
    /// Show one plugin.
    Get(GroupPluginArgs),
}

#[derive(Clone, Debug, Args)]
pub struct NewArgs {
    /// Name of the new plugin.
    pub name: String,
    /// Directory to create, or an empty one. Default: the plugin's name.
    #[arg(long, value_name = "DIR")]
    pub directory: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum PackFormat {
    /// For `luarocks install`.
    Rock,
    /// For `tar` and `luarocks make`.
    TarGz,
}

#[derive(Clone, Debug, Args)]
pub struct PackArgs {
    /// Format of the file.
    #[arg(long, value_enum, default_value = "rock")]
    pub format: PackFormat,
    /// File to write. Default: the rock's usual name, in this directory.
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,
    #[command(flatten)]
    pub source: SourceArgs,
    #[command(flatten)]
    pub linter: LintPolicyArgs,
}

#[derive(Clone, Debug, Args)]
pub struct KeygenArgs {
    /// Name of the files, without `.key` and `.pub`.
    #[arg(long, value_name = "FILE", default_value = "kctl")]
    pub file: PathBuf,
}

#[derive(Clone, Debug, Args)]
pub struct SignArgs {
    /// File with the secret key.
    #[arg(long, value_name = "FILE")]
    pub key: PathBuf,
    /// File to write. Default: the source with `.minisig` appended.
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Version of Kong that will run the plugin, e.g. 3.4. A release leaves out the libraries that
    /// its Kong ships.
    #[arg(long, value_name = "VERSION", value_parser = KongTarget::parse)]
    pub kong: Option<KongTarget>,
    #[command(flatten)]
    pub source: SourceArgs,
}

#[derive(Clone, Debug, Args)]
#[command(mut_args = source_unless_installed)]
pub struct LintArgs {
    #[command(flatten)]
    pub source: SourceArgs,
    #[command(flatten)]
    pub linter: LintPolicyArgs,
    /// Show notes too.
    #[arg(long)]
    pub notes: bool,
    /// Also report modules that clash with plugins installed in the cluster.
    #[arg(long)]
    pub against_cluster: bool,
    /// Also check Konnect's rules for custom plugins.
    #[arg(long, conflicts_with = "installed")]
    pub konnect: bool,
    #[command(flatten, next_help_heading = "Before Kong is upgraded")]
    pub cluster: InstalledArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum RemoveStep {
    /// Configurations deleted; every node still loads the plugin.
    Detach,
    /// No node loads the plugin; the files stay.
    Disable,
    /// Files deleted.
    Purge,
}

#[derive(Clone, Debug, Args)]
pub struct RemoveArgs {
    /// Stop after this step and wait for `kctl operation resume` or `abort`.
    #[arg(long, value_enum, default_value = "purge")]
    pub step: RemoveStep,
    #[command(flatten)]
    pub removal: RemovalArgs,
}

#[derive(Clone, Debug, Args)]
pub struct RemovalArgs {
    /// Plugins to remove. Several are removed together.
    #[arg(value_name = "NAME", required = true, takes_name = NameKind::Plugin)]
    pub names: Vec<String>,
    /// Confirm that the control plane has no configuration of the plugin any more. Only for data
    /// planes whose control plane has no agent. With KCTL_KONNECT_URL, kctl checks that itself.
    #[arg(long)]
    pub configs_gone: bool,
    #[command(flatten)]
    pub target: TargetArgs,
    #[command(flatten)]
    pub rollout: RolloutArgs,
    #[command(flatten)]
    pub flow: FlowArgs,
}

#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Target")]
pub struct EnableArgs {
    /// Name of the plugin.
    #[arg(help_heading = None::<&'static str>, takes_name = NameKind::Plugin)]
    pub name: String,
    /// Install it on all nodes of the group, including nodes that join later.
    #[arg(long, conflicts_with = "nodes")]
    pub all_nodes: bool,
    /// Install it on this node too; repeatable.
    #[arg(long = "node", value_name = "NODE", takes_name = NameKind::Node)]
    pub nodes: Vec<String>,
    /// Group of the plugin. Default: the group named default.
    #[arg(long, default_value = "", hide_default_value = true, takes_name = NameKind::Group)]
    pub group: String,
    #[command(flatten)]
    pub flow: FlowArgs,
}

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
pub struct PinArgs {
    #[command(flatten)]
    pub plugin: GroupPluginArgs,
    /// Show what would change; change nothing.
    #[arg(long)]
    pub dry_run: bool,
}
