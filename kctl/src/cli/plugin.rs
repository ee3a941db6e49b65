//! The arguments and help texts of `kctl plugin …`.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use kctl_lint::{KongTarget, Policy, parse_policy};
use kctl_protocol::digest::Digest;
use kctl_protocol::nginx::NginxSetting;

use super::change::{FlowArgs, RolloutArgs, TargetArgs};
use super::export::ExportArgs;
use super::installed::{InstalledArgs, source_unless_installed};
use super::release::{PluginDiffArgs, PromoteArgs, PruneArgs, PullArgs};
use super::rocks::{BundleArgs, OutdatedArgs, PushArgs, RocksArgs, SearchArgs, VersionsArgs};
use super::trial::TryArgs;
use super::undo::{GroupPluginArgs, PinArgs, UndoArgs};
use crate::names::{NameKind, TakesName as _};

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
    /// List the revisions of a plugin, including removed plugins.
    History(GroupPluginArgs),
    /// Restore an earlier revision of one or more plugins.
    ///
    /// After a removal, kctl also restores the plugin's configurations with their old ids.
    Undo(Box<UndoArgs>),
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

/// Where a plugin's sources are.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Source")]
pub struct SourceArgs {
    /// The plugin: a directory, .rock, .tar.gz, .zip or .rockspec file, an executable in Go, the
    /// URL of one, a bundle, or the name of a rock.
    ///
    /// A name means the newest release; `NAME VERSION` and `NAME@VERSION` choose another.
    /// `USER/NAME` is the rock of that user. An existing file of that name comes first.
    #[arg(value_name = "REF", help_heading = None::<&'static str>)]
    pub reference: PathBuf,
    /// Expected SHA-256 of the file; a different file is an error.
    #[arg(long, value_name = "HEX")]
    pub sha256: Option<Digest>,
    /// Plugin to take if the source contains several; the name for an executable in Go.
    #[arg(long)]
    pub name: Option<String>,
    /// Record this version instead of the plugin's own.
    #[arg(long = "as-version", value_name = "VERSION")]
    pub as_version: Option<String>,
    /// Make a second instance of the plugin, or a patched bundled plugin, under this name.
    ///
    /// Module names and the name of the schema follow. Not for plugins with tables or API routes of
    /// their own.
    #[arg(long = "as", value_name = "NAME")]
    pub instance: Option<String>,
    /// Replace the plugin's priority; higher runs earlier.
    ///
    /// An upgrade with --as, or of a plugin in Go, keeps the priority that was given.
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub priority: Option<i32>,
    /// Arguments for the server of a plugin in Go, such as '-mode enforce'.
    ///
    /// They become part of the release, so they must hold no secret. An upgrade keeps them; ''
    /// removes them.
    #[arg(long, value_name = "WORDS", allow_hyphen_values = true, value_parser = split_words)]
    pub server_args: Option<Words>,
    /// More rocks, archives, directories or names: Lua modules that the plugin needs, or more
    /// plugins.
    ///
    /// Modules become part of the plugin's release. Several plugins are installed together; list
    /// each plugin before its dependencies.
    #[arg(value_name = "DEPENDENCY", help_heading = None::<&'static str>)]
    pub dependencies: Vec<PathBuf>,
    /// Allow modules that replace modules of Kong or OpenResty.
    #[arg(long)]
    pub allow_shadow: bool,
    /// Ignore the rockspec and take the files by their location.
    #[arg(long)]
    pub ignore_rockspec: bool,
    /// Allow compiled libraries (.so files) and binary rocks.
    #[arg(long)]
    pub allow_native: bool,
    /// Run the rockspec's build commands on this machine.
    ///
    /// Needed for build types such as make, cmake and command, and needs LuaRocks. The commands are
    /// arbitrary code and run as your user. LuaRocks runs no hooks and downloads nothing. Nodes
    /// never build anything.
    #[arg(long, conflicts_with = "ignore_rockspec")]
    pub allow_build: bool,
    /// Setting of kong.conf that the plugin needs for nginx; repeatable.
    ///
    /// It becomes part of the release, like the settings in a `kctl.toml` beside the plugin's
    /// handler.lua.
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_nginx_setting)]
    pub nginx: Vec<NginxSetting>,
    #[command(flatten)]
    pub rocks: RocksArgs,
}

/// How the linter checks a plugin before kctl uses it.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Linter")]
pub struct LintPolicyArgs {
    /// Version of Kong to check for, e.g. 3.9, 3.x or 2.8.
    #[arg(long, value_name = "VERSION", value_parser = KongTarget::parse)]
    pub kong: Option<KongTarget>,
    /// Change the level of a rule to error, warning, note or off; repeatable.
    #[arg(long, value_name = "RULE=LEVEL", value_parser = parse_policy, value_delimiter = ',')]
    pub policy: Vec<Policy>,
    /// Skip the linter.
    #[arg(long)]
    pub no_lint: bool,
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

#[derive(Clone, Debug, Args)]
pub struct InstallArgs {
    #[arg(skip)]
    pub kept: KeptPermissions,
    #[command(flatten)]
    pub source: SourceArgs,
    /// Allow a lower version than the installed one.
    #[arg(long)]
    pub allow_downgrade: bool,
    /// decK file with configurations of the plugin. kctl applies them once every node loads the
    /// plugin; repeatable.
    #[arg(long, value_name = "FILE")]
    pub config: Vec<PathBuf>,
    /// Signature of the plugin. Default: the file beside the source that `kctl plugin sign` writes.
    #[arg(long, value_name = "FILE")]
    pub signature: Option<PathBuf>,
    /// Install the release even if it rejects configurations that the plugin has in Kong.
    #[arg(long)]
    pub force_config: bool,
    /// Install the release even if it lacks a migration whose teardown has run.
    #[arg(long)]
    pub force_migrations: bool,
    /// With --dry-run: rehearse the upgrade on one node, and show how the releases differ.
    #[arg(long, requires = "dry_run", conflicts_with_all = ["no_traffic_check", "detach"])]
    pub rehearse: bool,
    #[command(flatten)]
    pub linter: LintPolicyArgs,
    #[command(flatten)]
    pub method: MethodArgs,
    /// Replace copies that were put on nodes without kctl.
    ///
    /// Kong loads the new files; the old copies stay on the disk.
    #[arg(long)]
    pub replace: bool,
    /// Write the nginx settings that the plugin needs into kong.conf.
    ///
    /// Agents keep settings that the file already has, and delete their own when the plugin is
    /// removed. Default: as for the installed release.
    #[arg(
        long,
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    pub set_nginx: Option<bool>,
    #[command(flatten)]
    pub target: TargetArgs,
    #[command(flatten)]
    pub rollout: RolloutArgs,
    #[command(flatten)]
    pub flow: FlowArgs,
}

/// How files get onto the nodes.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Files on the nodes")]
pub struct MethodArgs {
    /// How the files get onto the nodes. Default: as for the installed release, else store.
    #[arg(long, value_enum)]
    pub method: Option<InstallMethod>,
    /// With luarocks: tree to install into, e.g. /usr/local. Default: a separate tree for each
    /// release.
    #[arg(long, value_name = "DIR", conflicts_with = "path", value_hint = clap::ValueHint::DirPath)]
    pub tree: Option<String>,
    /// With luarocks: build from source with `luarocks make`.
    #[arg(long)]
    pub make: bool,
    /// With path: directory of the files on every node. Default: where Lua finds them.
    ///
    /// Either the plugin's own directory, or a directory that contains kong/plugins/NAME.
    #[arg(long, value_name = "DIR", value_hint = clap::ValueHint::DirPath)]
    pub path: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum InstallMethod {
    /// The agent unpacks them; needs no other software.
    Store,
    /// LuaRocks on the node installs and removes them.
    Luarocks,
    /// They are on the node already; kctl compares them and never changes them.
    Path,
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

/// `nginx_http_lua_shared_dict=my_cache 10m`.
fn parse_nginx_setting(text: &str) -> Result<NginxSetting, String> {
    NginxSetting::parse(text).map_err(|e| e.to_string())
}

/// One value of an option, split as a shell would.
#[derive(Clone, Debug)]
pub struct Words(pub Vec<String>);

fn split_words(text: &str) -> Result<Words, &'static str> {
    shlex::split(text)
        .map(Words)
        .ok_or("a quotation mark is not closed")
}

/// The plugins of an upgrade whose installed releases needed `--allow-native` or `--allow-shadow`.
#[derive(Clone, Debug, Default)]
pub struct KeptPermissions {
    pub native: BTreeSet<String>,
    pub shadow: BTreeSet<String>,
}
