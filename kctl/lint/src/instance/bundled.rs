//! Renames a patched copy of a plugin that Kong bundles, when the user installs it with
//! `--as NAME`. Kong keeps the original. So the copy uses the original's tables and API routes, and
//! its modules where the copy has none.
//!
//! Modules such as `daos` and `api` are singletons: they may exist only once in a Kong.

use std::collections::BTreeSet;

use kctl_package::lua::Scan;
use kctl_package::{LoadedPackage, Package, module_name};
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;

use super::{SINGLETONS, ensure_no_singleton, find_module, rebuild, unsupported};

pub(super) fn rename(mut loaded: LoadedPackage, new: &PluginName) -> Result<LoadedPackage, Fault> {
    let original = loaded.package.plugin.clone();
    if may_be_copy_of_kong_plugin(&loaded.package) {
        loaded.package = leave_out_singletons(&loaded.package)?;
    } else {
        ensure_no_singleton(&loaded.package)?;
    }
    loaded = super::rename::rename(loaded, new)?;
    loaded.package = forward_missing_modules(&loaded.package, &original)?;
    Ok(loaded)
}

/// If every Kong bundles a plugin of this name, the package is a copy of it. If only newer Kongs
/// do, as with `redirect`, it may be the user's own plugin. None of those newer plugins has
/// database tables, so a package that defines some, in its module `daos`, is no copy.
fn may_be_copy_of_kong_plugin(package: &Package) -> bool {
    package.plugin.is_always_bundled() || find_module(package, "daos").is_none()
}

/// Whether a module of a plugin, such as `migrations.000_base`, may exist only once in a Kong.
fn is_singleton(module: &str) -> bool {
    module.starts_with("migrations.") || SINGLETONS.iter().any(|(name, _)| *name == module)
}

fn leave_out_singletons(package: &Package) -> Result<Package, Fault> {
    let original = &package.plugin;
    let mut files = Vec::new();
    let mut left_out = package.left_out.clone();
    for (path, bytes) in package.installed_files() {
        match path.strip_prefix(&format!("kong/plugins/{original}/")) {
            Some(own_path) if is_singleton(&module_name(own_path)) => {
                left_out.push(format!(
                    "{own_path}, which Kong takes from its own {original}"
                ));
            }
            _ => files.push((path, bytes.to_vec())),
        }
    }
    Ok(Package {
        left_out,
        ..rebuild(package, original, files)?
    })
}

/// Adds a stub for each required module that the copy lacks. The stub loads that of the `original`.
fn forward_missing_modules(package: &Package, original: &PluginName) -> Result<Package, Fault> {
    let plugin = &package.plugin;
    let required = list_required_modules(package);
    let is_missing = |module: &&String| {
        find_module(package, &module.replace('.', "/")).is_none() && !is_singleton(module)
    };
    let mut files = Vec::from_iter(
        package
            .installed_files()
            .map(|(path, bytes)| (path, bytes.to_vec())),
    );

    for module in required.iter().filter(is_missing) {
        // If the copy has its own `utils.lua`, the original's modules would still load the original
        // `utils`. So stubs are safe only if the copy has no Lua besides its handler and schema.
        if let Some(helper) = find_helper(package) {
            return Err(unsupported(
                format!("it lacks the module {module}, and Kong's would not use its {helper}"),
                "copy all files of Kong's plugin, and patch those",
            ));
        }
        let target = format!("kong.plugins.{original}.{module}");
        let path = format!("kong/plugins/{plugin}/{}.lua", module.replace('.', "/"));
        files.push((path, format!("return require {target:?}\n").into_bytes()));
    }
    rebuild(package, plugin, files)
}

/// The path of a Lua file of the plugin other than its handler and schema.
fn find_helper(package: &Package) -> Option<&str> {
    package
        .files
        .iter()
        .map(|file| file.entry.path.as_str())
        .filter(|path| path.ends_with(".lua"))
        .find(|path| !matches!(module_name(path).as_str(), "handler" | "schema"))
}

/// The modules below `kong.plugins.NAME` that the plugin requires, without that prefix.
fn list_required_modules(package: &Package) -> BTreeSet<String> {
    let prefix = format!("kong.plugins.{}.", package.plugin);
    let mut modules = BTreeSet::new();
    for (_, source) in package
        .installed_files()
        .filter(|(path, _)| path.ends_with(".lua"))
    {
        let scan = Scan::of(source);
        modules.extend(
            scan.modules()
                .filter_map(|module| module.strip_prefix(&prefix))
                .map(str::to_owned),
        );
    }
    modules
}
