//! Makes a package of the [`FoundPlugins`] that were read from a directory or archive (the *tree*).
//!
//! This step chooses the version, and the extra modules: Lua files outside the plugin's directory
//! that are installed with it.

use std::cmp::Ordering;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::version::compare;

use super::{FoundPlugins, LoadedPackage, MAX_LEFT_OUT, VersionHints};
use crate::error::{packing_error, quote_names};
use crate::layout::{ChosenPlugin, ExtraModule, Outcome, RockspecVersion};
use crate::options::LoadOptions;
use crate::package::Package;
use crate::version::{is_version, split_revision, without_revision};
use crate::{extras, naming};

impl FoundPlugins {
    /// Makes the package. Its version is that of the options, else the one that the sources give.
    /// Without either, it is `0.0.0-<digest>`.
    ///
    /// # Errors
    /// `MULTIPLE_PLUGINS`, `ARCHIVE_NESTED`, `DECLARATION_INVALID`, and those of [`Package::new`].
    pub fn pack(self, options: &LoadOptions) -> Result<LoadedPackage, Fault> {
        let ChosenPlugin {
            plugin,
            files,
            origins,
            mut extra_modules,
            nearby_files,
            rockspec,
            version: rockspec_version,
            ..
        } = require_single_plugin(self.outcome)?;

        // A copy of a module that Kong ships would shadow Kong's own, so it is left out.
        if !options.allow_shadow {
            extra_modules.retain(|module| !extras::is_in_every_kong(&module.path, &options.kongs));
        }
        let package = Package {
            left_out: list_left_out(nearby_files, &extra_modules),
            ..Package::new(plugin, files)?
        };
        // Reading the settings parses kctl.toml, and so rejects an invalid one.
        package.nginx_settings()?;

        // An origin pairs the installed path of a file with its path in the tree.
        let origins = extra_modules
            .iter()
            .map(|module| (module.path.clone(), module.tree_path.clone()))
            .chain(origins)
            .collect();
        let extra_files = extra_modules
            .into_iter()
            .map(|module| (module.path, module.bytes));
        let mut package = package.with_extras(extra_files.collect())?;

        let source_version = choose_version(
            naming::version_of_code(&package),
            rockspec_version,
            self.hints,
        );
        if let Some(version) = options.version.clone().or(source_version) {
            package.version = version;
        }

        let (dependencies, warnings) = rockspec
            .map(|spec| (spec.dependencies, spec.warnings))
            .unwrap_or_default();
        Ok(LoadedPackage {
            package,
            origins,
            dependencies,
            warnings,
        })
    }
}

/// The one plugin that was found, or the error that says why there is none.
fn require_single_plugin(outcome: Outcome) -> Result<ChosenPlugin, Fault> {
    match outcome {
        Outcome::Plugin(chosen) => Ok(*chosen),
        Outcome::Several(names) => {
            let message = format!(
                "it contains {} plugins: {}",
                names.len(),
                quote_names(&names)
            );
            Err(Fault::new(Code::MULTIPLE_PLUGINS, message).hint("choose one with --name"))
        }
        // Reading has already unpacked one inner archive.
        Outcome::InnerArchive { stem, .. } => {
            let message = format!("{stem:?} is an archive in an archive in an archive");
            Err(packing_error(Code::ARCHIVE_NESTED, message))
        }
    }
}

/// The first few files near the plugin that are not packed. The user gets a warning for them.
fn list_left_out(nearby_files: Vec<String>, extra_modules: &[ExtraModule]) -> Vec<String> {
    nearby_files
        .into_iter()
        .filter(|path| extra_modules.iter().all(|module| module.tree_path != *path))
        .take(MAX_LEFT_OUT)
        .collect()
}

/// Chooses among the versions in the handler's code, in a rockspec of the tree, and in the `hints`
/// from outside the tree. A rockspec that lists the plugin competes with the handler. A less
/// certain source only fills in for it.
fn choose_version(
    handler: Option<String>,
    rockspec: Option<RockspecVersion>,
    hints: VersionHints,
) -> Option<String> {
    match (hints, rockspec) {
        // The user has named this rockspec, so it outranks the handler.
        (VersionHints::GivenRockspec, Some(rockspec)) => Some(rockspec.version),
        // This rockspec is above the directory that the user has named.
        (VersionHints::ParentRockspec(parent_version), _) => {
            Some(newer_of(handler, parent_version))
        }
        (_, Some(rockspec)) if rockspec.lists_plugin => Some(newer_of(handler, rockspec.version)),
        // This rockspec is only nearby, and may not be the plugin's.
        (_, Some(rockspec)) => Some(prefer_handler(handler, rockspec.version)),
        (VersionHints::RockFileName(rock_version), None) => {
            Some(prefer_handler(handler, rock_version))
        }
        (_, None) => handler,
    }
}

/// If handler and rockspec differ, one of them was not updated, so the newer one counts. The
/// rockspec also counts if the two cannot be compared.
fn newer_of(handler: Option<String>, rockspec: String) -> String {
    match handler {
        Some(handler) if is_same_but_for_revision(&handler, &rockspec) => {
            prefer_handler(Some(handler), rockspec)
        }
        Some(handler) if compare(&handler, &rockspec).is_some_and(Ordering::is_ge) => handler,
        _ => rockspec,
    }
}

/// The handler's version, or else the rock's. If they differ only in LuaRocks' revision, the
/// handler's gets that too: `1.2.0` and `1.2-3` give `1.2.0-3`, unless that is too long.
fn prefer_handler(handler: Option<String>, rock: String) -> String {
    let Some(handler) = handler else {
        return rock;
    };
    if let Some((_, revision)) = split_revision(&rock)
        && is_same_but_for_revision(&handler, &rock)
    {
        let revised = format!("{handler}-{revision}");
        if is_version(&revised) {
            return revised;
        }
    }
    handler
}

/// True for the handler's `1.2.0` and the rock's `1.2-3`.
fn is_same_but_for_revision(handler: &str, rock: &str) -> bool {
    compare(handler, without_revision(rock)) == Some(Ordering::Equal)
}
