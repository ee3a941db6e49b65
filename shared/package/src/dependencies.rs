//! Adds the modules of a plugin's dependencies to its package, as extra modules.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use crate::common_folders;
use crate::error::quote_name;
use crate::extras::ensure_no_shadows;
use crate::options::LoadOptions;
use crate::package::Package;
use crate::published::RockContents;
use crate::rockspec::Evaluator;
use crate::tree::Files;

/// Adds to `package` all modules of its given dependencies: rocks, source archives or directories.
/// `lua` runs their rockspecs.
///
/// # Errors
/// Those of [`super::load`] and [`Package::with_extras`]; `NO_MODULES_FOUND`, `NOT_A_DEPENDENCY`,
/// `ROCKSPEC_BUILD_TYPE`, `ROCKSPEC_MODULE_MISSING`, `NATIVE_NOT_ALLOWED`, `MODULE_CONFLICT` for
/// two modules with one name and different content, and `MODULE_SHADOWS` unless that is allowed.
pub fn add_dependencies(
    package: Package,
    dependencies: &[PathBuf],
    options: &LoadOptions,
    lua: &dyn Evaluator,
) -> Result<Package, Fault> {
    let mut modules = BTreeMap::new();
    for file in &package.extras {
        let module = SourcedModule {
            bytes: file.bytes.clone(),
            source: package.plugin.to_string(),
        };
        modules.insert(file.entry.path.clone(), module);
    }

    for dependency in dependencies {
        let name = dependency
            .file_name()
            .unwrap_or(dependency.as_os_str())
            .to_string_lossy();
        for (path, bytes) in read_dependency(dependency, &name, options, lua)? {
            if let Some(earlier) = modules.get(&path)
                && earlier.bytes != bytes
            {
                let message = format!(
                    "the module {} occurs twice, with different content: in {} and in {name}",
                    quote_name(&path),
                    earlier.source
                );
                return Err(Fault::new(Code::MODULE_CONFLICT, message).hint(
                    "give only one of the dependencies that have it, or make both the same",
                ));
            }
            modules.insert(
                path,
                SourcedModule {
                    bytes,
                    source: name.to_string(),
                },
            );
        }
    }

    let extras = modules
        .into_iter()
        .map(|(path, module)| (path, module.bytes))
        .collect();
    let mut package = package.with_extras(extras)?;
    // `with_extras` regenerates a version that starts with `0.0.0-`, even if the user chose it.
    if let Some(version) = &options.version {
        package.version.clone_from(version);
    }
    Ok(package)
}

struct SourcedModule {
    bytes: Vec<u8>,
    /// The plugin or dependency that it came from, for messages.
    source: String,
}

/// Reads the modules of one dependency. `name` identifies it in errors.
fn read_dependency(
    dependency: &Path,
    name: &str,
    options: &LoadOptions,
    lua: &dyn Evaluator,
) -> Result<Files, Fault> {
    let prefix_name = |error: Fault| Fault {
        message: format!("{name}: {}", error.message),
        ..error
    };
    let contents = RockContents::read(dependency, lua).map_err(prefix_name)?;
    if !options.allow_native {
        contents.ensure_only_lua().map_err(prefix_name)?;
    }
    let mut files = contents.into_library_modules().map_err(prefix_name)?;
    if files.is_empty() {
        // It is no rock, but it may be a plain folder of Lua files that plugins share.
        files = common_folders::read_whole(dependency).map_err(prefix_name)?;
    }
    if files.is_empty() {
        let message = format!(
            "{} has no modules: it is no rock, and no rockspec lists any",
            dependency.display()
        );
        return Err(Fault::new(Code::NO_MODULES_FOUND, message)
            .hint("give its .rock, or a directory or archive with its rockspec"));
    }
    if !options.allow_shadow {
        ensure_no_shadows(files.iter().map(|(path, _)| path.as_str()), &options.kongs)
            .map_err(prefix_name)?;
    }
    Ok(files)
}
