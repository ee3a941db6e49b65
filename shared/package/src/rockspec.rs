//! Reads rockspecs: which modules a plugin has, and in which files.
//!
//! A rockspec is a Lua program. An [`Evaluator`] runs it as LuaRocks does, and this module reads
//! and checks its globals. Builds and hooks that it describes are never run.
//!
//! The caller supplies the evaluator, so the control plane and the agents need no Lua.
//!
//! The tree is the directory or archive with the plugin's sources, read into memory.

mod check;
pub(super) mod constants;
mod info;
mod modules;
mod value;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use super::error::{packing_error, quote_name};
use super::path;
use super::version::{release_version, version_of_rock};
pub use info::{RockSource, RockspecInfo};
pub use value::{Key, RockspecGlobals, RockspecValue};

/// Marks in [`Rockspec::unnamed_files`] that the rockspec has `copy_directories = { "lua" }`.
pub(super) const COPIED_LUA_DIR: &str = "lua/";

/// Runs a rockspec in an empty environment, with limited time and memory.
pub trait Evaluator {
    /// Runs the source; `name` is what Lua calls it in its messages.
    ///
    /// # Errors
    /// `ROCKSPEC_INVALID` with Lua's message, `ROCKSPEC_ENDLESS` for one that does not end or takes
    /// too much memory.
    fn evaluate(&self, name: &str, source: &[u8]) -> Result<RockspecGlobals, Fault>;
}

/// For processes without Lua: finds rockspecs but reads none.
#[derive(Clone, Copy, Debug)]
pub struct NoEvaluator;

impl Evaluator for NoEvaluator {
    fn evaluate(&self, _: &str, _: &[u8]) -> Result<RockspecGlobals, Fault> {
        Err(packing_error(
            Code::ROCKSPEC_UNREAD,
            "there is no Lua here to read it",
        ))
    }
}

/// The checked contents of a rockspec.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Rockspec {
    /// The directory in the tree that its paths are relative to; empty for the root. At first this
    /// is the rockspec's own directory; callers change it if they find the sources elsewhere.
    pub dir: String,
    /// `NAME-VERSION-REVISION`, its file name without the extension.
    pub stem: String,
    pub package: String,
    /// `VERSION-REVISION`.
    pub version: String,
    /// Each module's name and source file, such as `("kong.plugins.x.handler", "src/handler.lua")`.
    pub modules: Vec<(String, String)>,
    /// Other files that LuaRocks puts on the Lua path: those of `install.lua` without a module
    /// name, or not in Lua. It may also contain [`COPIED_LUA_DIR`].
    pub unnamed_files: Vec<String>,
    /// It lists no modules, so LuaRocks finds them by itself.
    pub autodetects_modules: bool,
    /// The name of a module that is built from C, if it has any.
    pub c_module: Option<String>,
    /// The installed path and the source file of each `.so`, such as `("a/c.so", "lib/c.so")`.
    pub libraries: Vec<(String, String)>,
    /// As LuaRocks writes them, e.g. `lua-resty-http ~> 0.11`.
    pub dependencies: Vec<String>,
    /// The directory of the sources within their archive, if the rockspec names it.
    pub source_dir: Option<String>,
    /// Set if the rockspec's build or hooks run commands. kctl runs a build only with
    /// `--allow-build`.
    pub commands_error: Option<Fault>,
    /// The code and the message of each harmless mistake.
    pub warnings: Vec<(Code, String)>,
}

/// One rockspec of a tree: its contents, or why it could not be read.
#[derive(Clone, Debug)]
pub(super) struct RockspecFile {
    pub dir: String,
    pub stem: String,
    pub parsed: Result<Rockspec, Fault>,
}

impl RockspecFile {
    /// Runs and checks the rockspec `source`, whose path in the tree is `file`.
    pub fn read(file: &str, source: &[u8], lua: &dyn Evaluator) -> Self {
        let (dir, name) = file.rsplit_once('/').unwrap_or(("", file));
        let stem = name.trim_suffix(".rockspec").to_owned();
        let parsed = lua
            .evaluate(name, source)
            .and_then(|globals| Rockspec::of(dir, &stem, &globals));
        Self {
            dir: dir.to_owned(),
            stem,
            parsed,
        }
    }

    /// `None` if it could not be read.
    pub fn spec(&self) -> Option<&Rockspec> {
        self.parsed.as_ref().ok()
    }

    /// Like [`Rockspec::release_version`]; for a rockspec that could not be read, the version in
    /// its file name.
    pub fn release_version(&self) -> Option<String> {
        self.parsed
            .as_ref()
            .map_or_else(|_| version_of_rock(&self.stem), Rockspec::release_version)
    }
}

impl Rockspec {
    fn of(dir: &str, stem: &str, globals: &RockspecGlobals) -> Result<Self, Fault> {
        check::check_fields(stem, globals)?;
        let text = |key: &str| {
            globals
                .get(key)
                .and_then(RockspecValue::text)
                .unwrap_or_default()
                .to_owned()
        };
        let mut spec = Self {
            dir: dir.to_owned(),
            stem: stem.to_owned(),
            package: text("package"),
            version: text("version"),
            dependencies: dependencies(globals),
            source_dir: globals
                .get("source")
                .and_then(|s| s.get("dir")?.text())
                .map(str::to_owned),
            ..Self::default()
        };
        spec.check_file_name()?;
        modules::read(&mut spec, globals);
        Ok(spec)
    }

    /// Checks that the file is named after its package and version, as LuaRocks requires.
    /// A name that differs only in its version, its case or a `kong-` prefix just adds a warning.
    fn check_file_name(&mut self) -> Result<(), Fault> {
        let package = self.package.to_lowercase();
        let version = &self.version;
        // LuaRocks does not check the name of a file that is called just `rockspec`.
        if self.stem == "rockspec" || self.stem == format!("{package}-{version}") {
            return Ok(());
        }
        let message = format!(
            "{} contains {package} {version}, \
             so LuaRocks expects the name {package}-{version}.rockspec",
            quote_name(&format!("{}.rockspec", self.stem))
        );

        if !is_named_after(&self.stem.to_lowercase(), &package) {
            return Err(packing_error(Code::ROCKSPEC_NAME_MISMATCH, message));
        }
        self.warnings
            .push((Code::ROCKSPEC_VERSION_MISMATCH, message));
        Ok(())
    }

    /// Names of the plugins whose handler or schema it lists.
    pub fn plugins(&self) -> impl Iterator<Item = &str> {
        self.modules.iter().filter_map(|(module, _)| {
            let (name, module) = module.strip_prefix("kong.plugins.")?.split_once('.')?;
            matches!(
                module,
                "handler" | "schema" | "handler.init" | "schema.init"
            )
            .then_some(name)
        })
    }

    /// Whether it lists any module of that plugin.
    pub fn lists_plugin(&self, plugin: &str) -> bool {
        self.files(plugin).next().is_some()
    }

    /// Lists one plugin's modules as pairs of the path below `kong/plugins/NAME` and the source
    /// file, such as `("handler.lua", "src/handler.lua")`.
    pub fn files<'a>(&'a self, plugin: &'a str) -> impl Iterator<Item = (String, &'a str)> {
        let plugin_dir = format!("kong/plugins/{plugin}/");
        self.installed_modules().filter_map(move |(path, file)| {
            Some((path.strip_prefix(&plugin_dir)?.to_owned(), file))
        })
    }

    /// Lists all modules as pairs of the path where LuaRocks installs them and the source file. The
    /// module `a.b` goes to `a/b.lua`, or to `a/b/init.lua` if its source is called init.lua.
    pub fn installed_modules(&self) -> impl Iterator<Item = (String, &str)> {
        self.modules.iter().map(|(module, file)| {
            let path = module.replace('.', "/");
            let is_source_init = path::file_name(file) == "init.lua";
            let is_module_named_init = path::file_name(&path) == "init";
            let path = if is_source_init && !is_module_named_init {
                format!("{path}/init.lua")
            } else {
                format!("{path}.lua")
            };
            (path, file.as_str())
        })
    }

    /// The path of a listed file in the tree, relative to `base`; `None` if that leads out of the
    /// tree.
    pub fn resolve_path(&self, base: &str, file: &str) -> Option<String> {
        if file.starts_with('/') {
            return None;
        }
        let mut parts: Vec<&str> = path::parts(base).collect();
        for part in path::parts(file) {
            match part {
                ".." if parts.is_empty() => return None,
                ".." => {
                    parts.pop();
                }
                part => parts.push(part),
            }
        }
        path::normalize(parts.join("/").as_bytes()).ok()
    }

    /// Whether it lists no modules at all.
    pub fn lists_no_modules(&self) -> bool {
        self.modules.is_empty() && self.c_module.is_none()
    }

    /// The version of a release: `1.0-1` gives `1.0`, but a later revision stays, as in `1.0-2`.
    /// `None` for a development version such as `scm-1`, which does not identify the contents.
    pub fn release_version(&self) -> Option<String> {
        release_version(&self.version)
    }
}

/// Whether a file's stem names `package`, whatever its version, and with or without a `kong-`
/// prefix. For example, `auth-0.9-1` names `kong-plugin-auth`.
fn is_named_after(stem: &str, package: &str) -> bool {
    let stem = strip_kong_prefix(stem);
    let package = strip_kong_prefix(package);
    stem == package || stem.starts_with(&format!("{package}-"))
}

/// The name of a rock without `kong-plugin-` or `kong-`.
pub fn strip_kong_prefix(name: &str) -> &str {
    name.strip_prefix("kong-plugin-")
        .or_else(|| name.strip_prefix("kong-"))
        .unwrap_or(name)
}

/// The general dependencies, and those for Unix and Linux.
fn dependencies(globals: &RockspecGlobals) -> Vec<String> {
    let lists =
        for_linux(globals.get("dependencies")).flat_map(|list| list.table().unwrap_or_default());
    lists
        .filter_map(|(_, value)| value.text())
        .map(str::to_owned)
        .collect()
}

/// A section of a rockspec, followed by its overrides for Unix and Linux.
fn for_linux(section: Option<&RockspecValue>) -> impl Iterator<Item = &RockspecValue> {
    let platform = |name| section?.get("platforms")?.get(name);
    [section, platform("unix"), platform("linux")]
        .into_iter()
        .flatten()
}

/// Sort key for versions, and for names that contain a version. Compares numbers:
/// `1.10rc` gives `[(1, ""), (10, "rc")]`.
pub(super) fn version_key(version: &str) -> Vec<(u64, String)> {
    let parts = version.split(['.', '-', '_']);
    parts
        .map(|part| {
            let digits = part.bytes().take_while(u8::is_ascii_digit).count();
            (
                part[..digits].parse().unwrap_or(0),
                part[digits..].to_owned(),
            )
        })
        .collect()
}

#[cfg(test)]
mod tests;
