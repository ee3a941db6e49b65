//! Extra modules: Lua files outside `kong/plugins/NAME` that are installed with a plugin, including
//! those of its dependencies. Their paths are relative to a Lua root, a directory of Lua's search
//! path: for example `resty/foo.lua`.

mod shadow;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{PluginName, is_bundled};

use super::error::{packing_error, quote_name};
use super::{check, path};

use super::assembly::sort_and_hash;
use super::package::Package;
use super::path::ENTRY_POINTS;
use super::tree::Files;
pub(super) use shadow::is_in_every_kong;
pub use shadow::{ensure_no_shadows, find_shadowed_kong, module_name};

impl Package {
    /// Replaces the extra modules of the package.
    ///
    /// # Errors
    /// As [`Package::new`]; `MODULE_INVALID` for a path that cannot be an extra module,
    /// `PLUGIN_BUNDLED`, `MULTIPLE_PLUGINS`.
    pub fn with_extras(mut self, extras: Files) -> Result<Self, Fault> {
        for (file, _) in &extras {
            check_module_path(&self.plugin, file)?;
        }
        check::check_extra_modules(&self, &extras)?;
        self.extras = sort_and_hash(extras);
        // A generated version contains the digest, which has just changed.
        Ok(self.with_fresh_version())
    }
}

/// Checks whether a path can be an extra module of `plugin`.
pub(super) fn check_module_path(plugin: &PluginName, file: &str) -> Result<(), Fault> {
    let invalid = |why: &str| {
        Err(packing_error(
            Code::MODULE_INVALID,
            format!("{} {why}", quote_name(file)),
        ))
    };

    // Only the check matters here: it fails for an invalid path.
    path::normalize(file.as_bytes())?;
    let Some(stem) = path::module_stem(file) else {
        return invalid("is not a Lua module");
    };
    let is_in_plugin_dir = file.starts_with(&format!("kong/plugins/{plugin}/"));
    // `require "foo.bar"` looks for `foo/bar.lua`, so it could never load `foo.bar.lua`. But
    // `foo.lua.lua` has always passed, and must still, because stored artifacts are checked again.
    let has_dot_in_name = stem.trim_end_matches(".lua").contains('.');
    if is_in_plugin_dir || path::is_hidden(file) || has_dot_in_name {
        return invalid("cannot be a module beside the plugin");
    }
    ensure_not_of_other_plugin(file)
}

/// A file in another `kong/plugins/NAME` may be a shared module. But it must not be that plugin's
/// handler or schema, nor belong to a plugin that comes with Kong.
fn ensure_not_of_other_plugin(file: &str) -> Result<(), Fault> {
    let Some(plugin_path) = path::split_at_lua_root(file) else {
        return Ok(());
    };
    if is_bundled(plugin_path.name) {
        let message = format!(
            "{} belongs to a plugin that comes with Kong",
            quote_name(file)
        );
        return Err(packing_error(Code::PLUGIN_BUNDLED, message));
    }
    if ENTRY_POINTS.contains(&plugin_path.rest) {
        let message = format!("{} belongs to another plugin", quote_name(file));
        return Err(Fault::new(Code::MULTIPLE_PLUGINS, message)
            .hint("install each plugin separately; only modules can be packed with a plugin"));
    }
    Ok(())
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
    fn invalid_extra_modules_are_rejected() {
        for (path, code) in [
            ("resty/foo.dll", "MODULE_INVALID"),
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
            let result = plain("mine").with_extras(vec![(path.to_owned(), b"x".to_vec())]);
            assert_eq!(result.unwrap_err().code, Code::parse(code), "{path}");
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
        let extended = plain.clone().with_extras(extras.clone()).unwrap();
        assert_ne!(extended.digest(), plain.digest());
        let other = vec![
            extras[0].clone(),
            (extras[1].0.clone(), b"return 3".to_vec()),
        ];
        assert_ne!(
            plain.clone().with_extras(other).unwrap().digest(),
            extended.digest()
        );
        assert_eq!(
            plain.clone().with_extras(Vec::new()).unwrap().digest(),
            plain.digest()
        );
        let read = Package::from_artifact(&extended.to_artifact()).unwrap();
        assert_eq!(read.digest(), extended.digest());
        assert_eq!(read.extras, extended.extras);
    }
}
