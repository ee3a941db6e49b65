//! Extra modules: Lua files outside `kong/plugins/NAME` that are installed with a plugin, including those of the given
//! dependencies. Their paths are relative to a Lua root, e.g. `resty/foo.lua`.

mod shadow;

use std::collections::BTreeMap;
use std::path::PathBuf;

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::{PluginName, is_bundled};

use super::error::{refused, shown};
use super::layout::MARKS;
use super::published::RockContents;
use super::rockspec::Evaluator;
use super::source::LoadOptions;
use super::{Package, check, path, sorted};

pub(super) use shadow::is_on_all;
pub use shadow::{module_name, refuse_shadows, shadows};

type Files = Vec<(String, Vec<u8>)>;

impl Package {
    /// Replaces the extra modules of the package.
    ///
    /// # Errors
    /// As [`Package::new`]; `MODULE_INVALID` for a path that cannot be an extra module, `PLUGIN_BUNDLED`,
    /// `MULTIPLE_PLUGINS`.
    pub fn with_extras(mut self, extras: Files) -> Result<Self, Fault> {
        for (file, _) in &extras {
            fits(&self.plugin, file)?;
        }
        check::extras(&self, &extras)?;
        self.extras = sorted(extras);
        Ok(self.with_fresh_version())
    }
}

/// Checks whether a path can be an extra module of `plugin`.
pub(super) fn fits(plugin: &PluginName, file: &str) -> Result<(), Fault> {
    let invalid = |why: &str| {
        Err(refused(
            Code::MODULE_INVALID,
            format!("{} {why}", shown(file)),
        ))
    };
    path::clean(file.as_bytes())?;
    if !file.ends_with(".lua") {
        return invalid("is not a Lua module");
    }
    let own = file.starts_with(&format!("kong/plugins/{plugin}/"));
    if own || path::hidden(file) || file.trim_end_matches(".lua").contains('.') {
        return invalid("cannot be a module beside the plugin");
    }
    if let Some(place) = path::in_root(file) {
        if is_bundled(place.name) {
            let message = format!("{} belongs to a plugin that comes with Kong", shown(file));
            return Err(refused(Code::PLUGIN_BUNDLED, message));
        }
        if MARKS.contains(&place.rest) {
            let message = format!("{} belongs to another plugin", shown(file));
            return Err(Fault::new(Code::MULTIPLE_PLUGINS, message)
                .hint("install each plugin separately; only modules can be packed with a plugin"));
        }
    }
    Ok(())
}

/// Adds to `package` all modules of its given dependencies: rocks, source archives or directories. `lua` runs their
/// rockspecs.
///
/// # Errors
/// Those of [`super::load`] and [`Package::with_extras`]; `NO_MODULES_FOUND`, `NOT_A_DEPENDENCY`,
/// `ROCKSPEC_BUILD_TYPE`, `ROCKSPEC_MODULE_MISSING`, `NATIVE_NOT_ALLOWED`, `MODULE_CONFLICT` for two modules with one
/// name and different content, and `MODULE_SHADOWS` unless that is allowed.
pub fn gather(
    package: Package,
    dependencies: &[PathBuf],
    options: &LoadOptions,
    lua: &dyn Evaluator,
) -> Result<Package, Fault> {
    let own = package.plugin.to_string();
    let present = package
        .extras
        .iter()
        .map(|f| (f.entry.path.clone(), (f.bytes.clone(), own.clone())));
    // Each module with the name of the source that brought it.
    let mut all: BTreeMap<String, (Vec<u8>, String)> = present.collect();

    for dependency in dependencies {
        let name = dependency
            .file_name()
            .unwrap_or(dependency.as_os_str())
            .to_string_lossy();
        let named = |e: Fault| Fault {
            message: format!("{name}: {}", e.message),
            ..e
        };
        let files = RockContents::read(dependency, lua)
            .and_then(RockContents::library)
            .map_err(named)?;
        if files.is_empty() {
            let message = format!(
                "{} has no modules: it is no rock, and no rockspec lists any",
                dependency.display()
            );
            return Err(Fault::new(Code::NO_MODULES_FOUND, message)
                .hint("give its .rock, or a directory or archive with its rockspec"));
        }
        if !options.allow_shadow {
            refuse_shadows(files.iter().map(|(path, _)| path.as_str()), &options.kongs)
                .map_err(named)?;
        }

        for (path, bytes) in files {
            match all.get(&path) {
                Some((other, first)) if *other != bytes => {
                    let message = format!(
                        "the module {} occurs twice, with different content: in {first} and in {name}",
                        shown(&path)
                    );
                    return Err(Fault::new(Code::MODULE_CONFLICT, message).hint(
                        "give only one of the dependencies that have it, or make both the same",
                    ));
                }
                _ => drop(all.insert(path, (bytes, name.to_string()))),
            }
        }
    }

    let mut package = package.with_extras(
        all.into_iter()
            .map(|(path, (bytes, _))| (path, bytes))
            .collect(),
    )?;
    if let Some(said) = &options.version {
        package.version.clone_from(said);
    }
    Ok(package)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plain(name: &str) -> Package {
        let files = vec![
            ("handler.lua".to_owned(), b"return {}".to_vec()),
            ("schema.lua".to_owned(), b"return {}".to_vec()),
        ];
        Package::new(PluginName::parse(name).unwrap(), files).unwrap()
    }

    #[test]
    fn invalid_extra_modules() {
        for (path, code) in [
            ("resty/foo.so", "MODULE_INVALID"),
            ("resty/foo.txt", "MODULE_INVALID"),
            ("kong/plugins/mine/more.lua", "MODULE_INVALID"),
            ("resty/foo.bar.lua", "MODULE_INVALID"),
            ("kong/plugins/key-auth/handler.lua", "PLUGIN_BUNDLED"),
            ("kong/plugins/key-auth/more.lua", "PLUGIN_BUNDLED"),
            ("kong/plugins/other/handler.lua", "MULTIPLE_PLUGINS"),
            ("../foo.lua", "PATH_ESCAPE"),
            ("/foo.lua", "PATH_ESCAPE"),
            (".hidden/foo.lua", "MODULE_INVALID"),
        ] {
            let refused = plain("mine").with_extras(vec![(path.to_owned(), b"x".to_vec())]);
            assert_eq!(refused.unwrap_err().code, Code::parse(code), "{path}");
        }
        let bytecode = vec![("resty/foo.lua".to_owned(), b"\x1bLJ\x02".to_vec())];
        assert_eq!(
            plain("mine").with_extras(bytecode).unwrap_err().code,
            Code::BYTECODE_NOT_ALLOWED
        );
        let twice = ["resty/Foo.lua", "resty/foo.lua"]
            .map(|p| (p.to_owned(), Vec::new()))
            .to_vec();
        assert_eq!(
            plain("mine").with_extras(twice).unwrap_err().code,
            Code::CASE_COLLISION
        );
    }

    #[test]
    fn extra_modules_are_part_of_the_release_and_its_artifact() {
        let plain = plain("mine");
        let extras = vec![
            ("resty/spec/foo.lua".to_owned(), b"return 1".to_vec()),
            (
                "kong/plugins/shared/util.lua".to_owned(),
                b"return 2".to_vec(),
            ),
        ];
        let more = plain.clone().with_extras(extras.clone()).unwrap();
        assert_ne!(more.digest(), plain.digest());
        let other = vec![
            extras[0].clone(),
            (extras[1].0.clone(), b"return 3".to_vec()),
        ];
        assert_ne!(
            plain.clone().with_extras(other).unwrap().digest(),
            more.digest()
        );
        assert_eq!(
            plain.clone().with_extras(Vec::new()).unwrap().digest(),
            plain.digest()
        );
        let read = Package::from_artifact(&more.to_artifact()).unwrap();
        assert_eq!((read.digest(), &read.extras), (more.digest(), &more.extras));
    }
}
