//! The first step of an install: turns paths, URLs and names into packed plugins.

use kctl_package::LoadedPackage;
use kctl_shared::codes::Code;
use kctl_source::{Destination, Fetched, Request, Source};

use crate::commands::plugin::source::{self, NewLock, Terminal};
use crate::fail::{CliError, Outcome};

/// A packed plugin, held in memory.
#[derive(Debug)]
pub struct ResolvedPlugin {
    /// Where it came from. Its signature may be beside it.
    pub source: Source,
    pub loaded: LoadedPackage,
    /// The lock to write once the install has succeeded.
    pub lock: Option<NewLock>,
}

/// Packs every plugin of the request. `for_one_plugin`: an option of the command that excludes several.
pub async fn resolve(
    request: Request,
    destination: &impl Destination,
    for_one_plugin: Option<&str>,
) -> Outcome<Vec<ResolvedPlugin>> {
    let mut fetched = Fetched::new(request.replacing(destination).await?, &Terminal).await?;

    let mut sources = fetched.each_plugin()?;
    if let Some(option) = for_one_plugin.filter(|_| sources.len() > 1) {
        return Err(CliError::usage(
            Code::SEVERAL_PLUGINS,
            format!("{option} works with one plugin, but the command names several"),
            "use a command of its own for that plugin",
        ));
    }

    let mut lock = source::add_dependencies(&mut fetched, &mut sources, destination).await?;
    let pack = |source| {
        Ok(ResolvedPlugin {
            loaded: source::take(&source)?,
            source,
            lock: lock.take(),
        })
    };
    sources.into_iter().map(pack).collect()
}
