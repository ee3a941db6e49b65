//! Keeps the options of a Go plugin when a new release of it is installed.
//!
//! Its priority and the arguments of its plugin server come from the installed release, or from a
//! server that the user has set up by hand.
//!
//! They become part of the release, so nodes that join later, an undo and an export have them too.

mod takeover;

use kctl_client::query::group_plugins;
use kctl_client::request::group_name;
use kctl_client::{CommandContext, plain_note, release};
use kctl_package::Package;
use kctl_package::go::ServerOptions;
use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{InstallRequest, PluginView};
use kctl_protocol::spec::SERVER_FILE;

use crate::check::target_nodes;
use takeover::Takeover;

/// Keeps the options that the package does not set itself, and says what it keeps or loses.
///
/// # Errors
/// `PLUGIN_NOT_OURS` if the user has to state an option.
pub(crate) async fn keep_options(
    ctx: &CommandContext,
    package: Package,
    request: &InstallRequest,
) -> Result<Package, Fault> {
    if package.runtime().is_lua() {
        return Ok(package);
    }
    complete_options(ctx, &package, request)
        .await?
        .apply(package)
}

/// The package's own options, with the missing ones taken from the server that it replaces.
async fn complete_options(
    ctx: &CommandContext,
    package: &Package,
    request: &InstallRequest,
) -> Result<ServerOptions, Fault> {
    let mut options = ServerOptions::of(package);
    let plugins = group_plugins(ctx, group_name(&request.group)).await?;

    if let Some(view) = plugins
        .iter()
        .find(|view| view.name == package.plugin.as_str())
    {
        let installed = download_options(ctx, view, &options).await?;
        // Only overrides such as `--priority` are inherited. An option from the old release's own
        // sources is lost, unless the new sources set it too.
        options.inherit(&installed);
        warn_of_losses(view, &installed, &options);
    }
    // `adopt` is `--replace`, with which kctl takes over servers that were set up by hand.
    if request.adopt {
        let nodes = target_nodes(ctx, request).await?;
        let takeover = Takeover::of(package, &nodes);
        takeover.keep_priority(&mut options)?;
        takeover.keep_args(&mut options)?;
        takeover.print_warnings();
    }
    Ok(options)
}

/// Checks that a release that is already in the cluster has the running server's options. Its
/// digest is fixed, so kctl cannot add them.
///
/// # Errors
/// `PLUGIN_NOT_OURS` if the group's server has options that the release lacks.
pub async fn ensure_options_are_kept(
    ctx: &CommandContext,
    package: &Package,
    request: &InstallRequest,
) -> Result<(), Fault> {
    if package.runtime().is_lua() {
        return Ok(());
    }
    let completed = complete_options(ctx, package, request).await?;
    let flags = format_added_flags(&ServerOptions::of(package), &completed);
    if flags.is_empty() {
        return Ok(());
    }
    let message = format!(
        "group {} runs {} with {flags}, which this release lacks",
        group_name(&request.group),
        package.plugin
    );
    Err(Fault::new(Code::PLUGIN_NOT_OURS, message)
        .hint("install its executable in that group, or promote a release that sets these options"))
}

/// Adds a hint to a signature error if kctl has added options to the `own` ones of the sources.
/// That changes the release's digest, so a signature of the sources no longer matches.
pub(crate) fn explain_signature_error(
    error: Fault,
    own: &ServerOptions,
    package: &Package,
) -> Fault {
    let flags = format_added_flags(own, &ServerOptions::of(package));
    if flags.is_empty() {
        return error;
    }
    error.hint(format!(
        "the release keeps the options of the running server; sign it with {flags}"
    ))
}

/// The flags that would turn the package's `own` options into the `completed` ones.
fn format_added_flags(own: &ServerOptions, completed: &ServerOptions) -> String {
    let mut words = Vec::new();
    if let Some(priority) = completed.priority
        && own.priority.is_none()
    {
        words.extend(["--priority".to_owned(), priority.to_string()]);
    }
    if completed.args != own.args {
        words.extend(["--server-args".to_owned(), join_args(completed.args())]);
    }
    join_args(&words)
}

/// Gives the package the options that it would inherit in an upgrade of the `installed` release.
pub async fn inherit_options(
    ctx: &CommandContext,
    package: Package,
    installed: &PluginView,
) -> Result<Package, Fault> {
    if package.runtime().is_lua() {
        return Ok(package);
    }
    let mut options = ServerOptions::of(&package);
    let installed_options = download_options(ctx, installed, &options).await?;
    options.inherit(&installed_options);
    options.apply(package)
}

/// The server options of the installed release. `new` has those of the release that replaces it.
async fn download_options(
    ctx: &CommandContext,
    view: &PluginView,
    new: &ServerOptions,
) -> Result<ServerOptions, Fault> {
    let has_options_file = view.files.iter().any(|file| file.path == SERVER_FILE);
    if !has_options_file {
        return Ok(ServerOptions::default());
    }
    match release::download(&ctx.client, &view.digest, &view.version).await {
        Ok(package) => Ok(ServerOptions::of(&package)),
        // A release that the members have lost must not prevent its upgrade. The new release
        // states both options, so it needs to inherit neither.
        Err(_) if new.args.is_some() && new.priority.is_some() => Ok(ServerOptions::default()),
        Err(fault) => Err(fault.hint(
            "kctl needs the installed release for its server's options; \
             or give both --priority and --server-args",
        )),
    }
}

/// Warns of each option and data file that the `installed` release has and the `new` one lacks.
fn warn_of_losses(view: &PluginView, installed: &ServerOptions, new: &ServerOptions) {
    let mut losses = Vec::new();
    if let Some(priority) = installed.priority
        && new.priority.is_none()
    {
        losses.push(format!("the priority {priority}"));
    }
    if !installed.args().is_empty() && new.args.is_none() {
        losses.push(format!("the arguments {}", join_args(installed.args())));
    }
    let files = Vec::from_iter(
        installed
            .files
            .iter()
            .filter(|file| !new.files.contains(file)),
    );
    if !files.is_empty() {
        losses.push(format!("the data {}", join_names(&files)));
    }
    for loss in losses {
        plain_note!(
            "▲ {} {} has {loss}, which this release lacks",
            view.name,
            view.version
        );
    }
}

pub fn join_args(args: &[String]) -> String {
    shlex::try_join(args.iter().map(String::as_str)).unwrap_or_default()
}
