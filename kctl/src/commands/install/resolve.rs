//! The first step of an install: turns paths and URLs into packed plugins.

use kctl_package::LoadedPackage;
use kctl_shared::codes::Code;

use crate::cli::SourceArgs;
use crate::commands::source;
use crate::download;
use crate::fail::{CliError, Outcome};

/// A packed plugin, held in memory.
#[derive(Debug)]
pub struct ResolvedPlugin {
    /// Where it came from. Its signature may be beside it.
    pub source: SourceArgs,
    pub loaded: LoadedPackage,
}

/// Packs every plugin that `source` names. `for_one_plugin`: an option of the command that excludes several.
pub async fn resolve(mut source: SourceArgs, for_one_plugin: Option<&str>) -> Outcome<Vec<ResolvedPlugin>> {
    let _downloads = download::localize(&mut source).await?;

    let sources = source::each_plugin(&source)?;
    if let Some(option) = for_one_plugin.filter(|_| sources.len() > 1) {
        return Err(CliError::usage(
            Code::SEVERAL_PLUGINS,
            format!("{option} works with one plugin, but the command names several"),
            "install that plugin with a command of its own",
        ));
    }

    sources.into_iter().map(|source| Ok(ResolvedPlugin { loaded: source::take(&source)?, source })).collect()
}
