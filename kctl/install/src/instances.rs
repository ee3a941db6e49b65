//! Applies `--as` and `--priority` to a plugin that is installed already.
//!
//! An instance is a copy of a plugin under another name; see [`kctl_lint::instance`]. Both options
//! rewrite the plugin's files, so kctl downloads the installed release to see how it was installed.
//!
//! After `install auth --as auth-b --priority 5`, [`InstanceEdits::of`] finds the `original` name
//! `auth` and the `priority` 5 in the package. In a [`PluginSource`], `choice.instance` is the
//! value of `--as`.

use kctl_client::query::group_plugins;
use kctl_client::request::group_name;
use kctl_client::{CommandContext, plain_note, release};
use kctl_lint::instance::{self, InstanceEdits};
use kctl_package::go::ServerOptions;
use kctl_package::{LoadedPackage, Package};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{InstallRequest, PluginView};
use kctl_protocol::spec::{Architecture, SERVER_FILE};
use kctl_source::PluginSource;

use crate::catalogue;

/// With `--as`: checks that an installed plugin of that name is an instance of the same plugin, and
/// keeps its priority.
///
/// # Errors
/// `INSTANCE_NAME_TAKEN`.
pub(crate) async fn prepare_instance_upgrade(
    ctx: &CommandContext,
    source: &PluginSource,
    loaded: LoadedPackage,
    request: &InstallRequest,
) -> Result<LoadedPackage, Fault> {
    if source.options.choice.instance.is_none() {
        return Ok(loaded);
    }
    let name = loaded.package.plugin.as_str();
    let group = group_name(&request.group);
    let plugins = group_plugins(ctx, group).await?;
    let Some(view) = plugins.into_iter().find(|view| view.name == name) else {
        return Ok(loaded);
    };
    let is_same_release = view.digest == loaded.package.digest().to_string();
    if is_same_release {
        return Ok(loaded);
    }

    let installed = release::download(&ctx.client, &view.digest, &view.version).await?;
    let original = InstanceEdits::of(&loaded.package).original;
    let is_copy_of_same_plugin = InstanceEdits::of(&installed).original == original;
    if is_copy_of_same_plugin {
        return keep_priority(source, loaded, &installed);
    }
    // `adopt` is the request's name for --replace.
    if request.adopt {
        return Ok(loaded);
    }
    let message = format!(
        "{name} {} is installed in group {group}, and is no instance of {}",
        view.version,
        original.as_deref().unwrap_or("this source")
    );
    Err(Fault::new(Code::INSTANCE_NAME_TAKEN, message)
        .hint("choose another name, or add --replace to replace it"))
}

/// Carries the installed release's `--priority` over, unless the command gives a new one. Otherwise
/// an upgrade would change the order of plugins.
///
/// - A plugin in Go always inherits it, as one of the options of its server.
/// - A plugin in Lua inherits it only with `--as`. Without, `warn_of_lost_priority` warns.
pub fn keep_priority(
    source: &PluginSource,
    loaded: LoadedPackage,
    installed: &Package,
) -> Result<LoadedPackage, Fault> {
    if !loaded.package.runtime().is_lua() {
        return inherit_server_options(loaded, installed);
    }
    let is_instance = source.options.choice.instance.is_some();
    if !is_instance {
        return Ok(loaded);
    }
    let has_new_priority = InstanceEdits::of(&loaded.package).priority.is_some();
    if has_new_priority {
        return Ok(loaded);
    }
    let new_name = None;
    instance::make(loaded, new_name, InstanceEdits::of(installed).priority)
}

/// Gives a plugin in Go the priority and arguments that the user chose before, unless it has new
/// ones.
fn inherit_server_options(
    loaded: LoadedPackage,
    installed: &Package,
) -> Result<LoadedPackage, Fault> {
    let mut options = ServerOptions::of(&loaded.package);
    options.inherit(&ServerOptions::of(installed));
    Ok(LoadedPackage {
        package: options.apply(loaded.package)?,
        ..loaded
    })
}

/// Adds a suffix to the version if the cluster already has this version with the same code, but
/// other options. A version names one digest, so the cluster would reject the upload otherwise.
pub(crate) async fn avoid_version_conflict(
    ctx: &CommandContext,
    source: &PluginSource,
    package: &mut Package,
) -> Result<(), Fault> {
    let lua_priority = InstanceEdits::of(package).priority;
    // A plugin in Go keeps the options of its server in `SERVER_FILE`.
    let has_given_options = lua_priority.is_some() || package.file(SERVER_FILE).is_some();
    if !has_given_options {
        return Ok(());
    }
    // Keep a version that the user has chosen.
    if source.options.choice.as_version.is_some() {
        return Ok(());
    }
    let same_version =
        catalogue::find_version(ctx, package.plugin.as_str(), &package.version).await;
    let Some(listing) = same_version else {
        return Ok(());
    };
    let is_already_uploaded = listing.digest == package.digest().to_string();
    if is_already_uploaded {
        return Ok(());
    }

    let other = release::download(&ctx.client, &listing.digest, &listing.version).await?;
    let Some(OptionChange { suffix, difference }) =
        find_option_change(package, lua_priority, &other)
    else {
        return Ok(());
    };

    // SemVer allows only one `+`.
    let separator = if other.version.contains('+') {
        '.'
    } else {
        '+'
    };
    package.version = format!("{}{separator}{suffix}", other.version);
    plain_note!(
        "  version    {}, because {} has {difference}",
        package.version,
        other.version
    );
    Ok(())
}

/// How a release differs from another one with the same code.
struct OptionChange {
    /// For the version: `priority.N`, or `server.DIGEST` for a plugin in Go.
    suffix: String,
    /// For the note to the user.
    difference: &'static str,
}

/// `None` if the code differs too. `lua_priority` is the `--priority` of a `package` in Lua.
fn find_option_change(
    package: &Package,
    lua_priority: Option<i32>,
    other: &Package,
) -> Option<OptionChange> {
    match lua_priority {
        Some(priority) if differs_only_in_priority(package, priority, other) => {
            Some(OptionChange {
                suffix: format!("priority.{priority}"),
                difference: "another priority",
            })
        }
        // A plugin in Go has its options, including the priority, in `SERVER_FILE`.
        None if have_same_executables(package, other) => Some(OptionChange {
            suffix: format!("server.{}", package.digest().short()),
            difference: "other options or data",
        }),
        _ => None,
    }
}

fn differs_only_in_priority(package: &Package, priority: i32, other: &Package) -> bool {
    instance::with_priority(other, priority).is_ok_and(|copy| copy.digest() == package.digest())
}

fn have_same_executables(one: &Package, other: &Package) -> bool {
    let mut paths = Architecture::ALL
        .iter()
        .map(|architecture| architecture.executable(&one.plugin));
    !one.runtime().is_lua() && paths.all(|path| one.file(&path) == other.file(&path))
}

/// Warns if the installed release got its priority from `--priority`, and the new one does not.
pub(crate) async fn warn_of_lost_priority(
    ctx: &CommandContext,
    package: &Package,
    installed: &[PluginView],
) {
    let is_replaced = |view: &&PluginView| {
        view.name == package.plugin.as_str() && view.digest != package.digest().to_string()
    };
    let Some(view) = installed.iter().find(is_replaced) else {
        return;
    };
    // A plugin in Go loses nothing, because it inherits the installed priority.
    if InstanceEdits::of(package).priority.is_some() || !package.runtime().is_lua() {
        return;
    }
    // An old release that the members lost must not prevent its upgrade.
    let old = release::download(&ctx.client, &view.digest, &view.version).await;
    if let Some(priority) = old.ok().and_then(|old| InstanceEdits::of(&old).priority) {
        plain_note!(
            "▲ {} {} was installed with --priority {priority}; \
             this release has the PRIORITY of its handler",
            view.name,
            view.version
        );
    }
}
