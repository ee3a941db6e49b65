//! Packs an uploaded archive on a member of the control plane, which runs no Lua.
//!
//! A rockspec can decide which files a release has. If one needs Lua, the import fails rather than
//! give another digest than `kctl` would. Only a built rock is exempt: its files are already in
//! place.

use std::cell::OnceCell;
use std::io::Cursor;

use kctl_shared::fault::Fault;

use super::layout::Outcome;
use super::limits::MAX_UNPACKED;
use super::rockspec::{Evaluator, RockspecGlobals, constants};
use super::source::{self, LoadOptions, LoadedPackage, Sources};
use super::tree::Tree;
use super::{Package, archive};

#[derive(Clone, Debug)]
pub struct ImportedPackage {
    pub package: Package,
    /// What was left out or guessed, one sentence each.
    pub warnings: Vec<String>,
}

/// Reads rockspecs that only assign constants, and keeps the error of the first that needs Lua.
#[derive(Default)]
struct ConstantEvaluator {
    first_error: OnceCell<Fault>,
}

impl Evaluator for ConstantEvaluator {
    fn evaluate(&self, name: &str, source: &[u8]) -> Result<RockspecGlobals, Fault> {
        constants::read(name, source).inspect_err(|error| {
            self.first_error.get_or_init(|| error.clone());
        })
    }
}

/// Packs a rock, zip or tar as [`crate::load`] packs the file `file_name` with these bytes. The
/// name may be empty. This blocks the thread.
///
/// # Errors
/// `ROCKSPEC_UNREAD`, and those of [`crate::load`].
pub fn import(
    bytes: &[u8],
    file_name: &str,
    options: &LoadOptions,
) -> Result<ImportedPackage, Fault> {
    options.check()?;
    source::check_size(bytes.len() as u64)?;

    let mut tree = Tree::new();
    let mut unpack_budget = MAX_UNPACKED;
    archive::read(Cursor::new(bytes), &mut tree, &mut unpack_budget)?;
    let is_built = tree.is_built_rock();
    let evaluator = ConstantEvaluator::default();
    let mut sources = source::find_in_archive(tree, unpack_budget, file_name, options, &evaluator);

    let mut warnings = Vec::new();
    match evaluator.first_error.into_inner() {
        Some(first_error) if is_built => {
            warnings.push(format!(
                "{}, so its dependencies and hooks were not read",
                first_error.message
            ));
            // LuaRocks built the plugin from this rockspec, and named the file after its version.
            // So that version counts as if the rockspec had been read.
            if let Ok(Sources {
                outcome: Outcome::Plugin(chosen),
                ..
            }) = &mut sources
                && let Some(version) = &mut chosen.version
            {
                version.lists_plugin = true;
            }
        }
        Some(first_error) => {
            return Err(first_error
                .hint("import a built rock, from `luarocks pack NAME` or `kctl plugin pack`"));
        }
        None => {}
    }

    let sources = sources?;
    // A bare plugin is in no `kong/plugins/NAME` and in no rockspec, so its name is a guess.
    let is_bare = matches!(&sources.outcome, Outcome::Plugin(chosen) if chosen.is_bare);
    let LoadedPackage {
        package,
        dependencies,
        warnings: rockspec_warnings,
        ..
    } = sources.pack(options)?;

    if is_bare && options.name.is_none() && file_name.is_empty() {
        warnings.push(format!(
            "the name {} was guessed without the archive's file name",
            package.plugin
        ));
    }
    let libraries = dependencies
        .iter()
        .filter(|dependency| !is_platform(dependency));
    warnings
        .extend(libraries.map(|library| format!("not packed: {library}; the nodes must have it")));
    warnings.extend(
        package
            .left_out
            .iter()
            .map(|path| format!("left out: {path}")),
    );
    warnings.extend(rockspec_warnings.into_iter().map(|(_, sentence)| sentence));
    Ok(ImportedPackage { package, warnings })
}

/// Whether a dependency such as `lua >= 5.1` names something that every node has.
fn is_platform(dependency: &str) -> bool {
    matches!(
        dependency
            .trim_start()
            .split([' ', '<', '>', '=', '~'])
            .next(),
        Some("lua" | "kong")
    )
}
