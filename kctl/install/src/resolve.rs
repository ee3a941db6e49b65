//! The first step of an install: turns paths, URLs and names into packed plugins.

use kctl_client::{CliError, CommandOutcome};
use kctl_package::LoadedPackage;
use kctl_protocol::codes::Code;
use kctl_source::{DependencyTarget, FetchRequest, FetchedSources, PluginSource};

use crate::source::{self, NewLock, Terminal};

/// A packed plugin, held in memory.
#[derive(Debug)]
pub struct ResolvedPlugin {
    /// Where it came from. Its signature may be beside it.
    pub source: PluginSource,
    pub loaded: LoadedPackage,
}

/// Packs every plugin of the request. With `single_plugin_option`, several plugins are an error
/// that names this option. Also returns the lock to write once the command has succeeded.
pub async fn resolve(
    request: FetchRequest,
    destination: &impl DependencyTarget,
    single_plugin_option: Option<&str>,
) -> CommandOutcome<(Vec<ResolvedPlugin>, Option<NewLock>)> {
    // An installed rock keeps coming from the same server.
    let request = request.with_installed_origins(destination).await?;
    let mut fetched = FetchedSources::new(request, &Terminal).await?;

    let mut sources = fetched.each_plugin()?;
    if let Some(option) = single_plugin_option
        && sources.len() > 1
    {
        return Err(CliError::usage(
            Code::SEVERAL_PLUGINS,
            format!("{option} works with one plugin, but the command names several"),
            "use a command of its own for that plugin",
        ));
    }

    let lock = source::add_dependencies(&mut fetched, &mut sources, destination).await?;
    let mut plugins = Vec::new();
    for source in sources {
        plugins.push(ResolvedPlugin {
            loaded: source::pack_chosen_plugin(&source)?,
            source,
        });
    }
    Ok((plugins, lock))
}
