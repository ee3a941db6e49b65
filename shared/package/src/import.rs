//! Packs an uploaded archive on a member of the control plane, which runs no Lua.
//!
//! A rockspec is a Lua program that can decide which files a release has. A member can read only
//! rockspecs that assign constants. For any other, the import fails, because it might pack other
//! files than the `kctl` command would. A built rock is exempt: its files are already in place.

use std::cell::OnceCell;
use std::io::Cursor;

use kctl_protocol::fault::Fault;

use super::archive;
use super::layout::Outcome;
use super::limits::MAX_UNPACKED;
use super::options::LoadOptions;
use super::package::Package;
use super::rockspec::{Evaluator, RockspecGlobals, constants};
use super::source::{self, FoundPlugins, LoadedPackage};
use super::tree::Tree;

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
    let is_built_rock = tree.is_built_rock();
    let evaluator = ConstantEvaluator::default();
    // No `?` yet: a rockspec that needs Lua may be the cause of an error, and is reported instead.
    let mut sources = source::find_in_archive(tree, unpack_budget, file_name, options, &evaluator);

    let mut warnings = Vec::new();
    if let Some(rockspec_error) = evaluator.first_error.into_inner() {
        if !is_built_rock {
            return Err(rockspec_error
                .hint("import a built rock, from `luarocks pack NAME` or `kctl plugin pack`"));
        }
        warnings.push(format!(
            "{}, so its dependencies and hooks were not read",
            rockspec_error.message
        ));
        if let Ok(sources) = &mut sources {
            trust_version_of_unread_rockspec(sources);
        }
    }

    let package = pack_and_warn(sources?, file_name, options, &mut warnings)?;
    Ok(ImportedPackage { package, warnings })
}

/// Packs the plugin, and adds a warning for everything that was guessed or left out.
fn pack_and_warn(
    sources: FoundPlugins,
    file_name: &str,
    options: &LoadOptions,
    warnings: &mut Vec<String>,
) -> Result<Package, Fault> {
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
    Ok(package)
}

/// Lets the version in the rockspec's file name count as if the rockspec had been read. That is
/// safe in a built rock: LuaRocks built it from this rockspec, and named the file itself.
fn trust_version_of_unread_rockspec(sources: &mut FoundPlugins) {
    if let Outcome::Plugin(chosen) = &mut sources.outcome
        && let Some(version) = &mut chosen.version
    {
        // With this flag, the newer of this version and the handler's counts. Without it, the
        // handler's would always win.
        version.lists_plugin = true;
    }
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
