//! `--as` and `--priority`: makes an instance of a plugin, a copy with another name or priority.
//! It is a release of its own, and with another name it can run beside the original.
//!
//! 1. [`rename`] changes the module names, which [`reader`] and [`expression`] find in the code.
//! 2. [`wrap`] sets the schema's name and the handler's PRIORITY.
//! 3. The linter's Lua loads the result, to check that the changes have taken effect.
//!
//! Every line of the sources keeps its number, so Kong's errors point at the user's own files.

mod bundled;
mod chunk;
mod expression;
mod reader;
mod rename;
mod wrap;

use std::fmt;

use kctl_package::go::ServerOptions;
use kctl_package::lua::{LuaToken, stream_tokens};
use kctl_package::{LoadedPackage, Package, packing_error, parse_plugin_name};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{PluginName, is_bundled};

use crate::inspect::Handler;
use crate::{Inspection, inspect};

/// Modules that define something that can exist only once in a Kong, and what that is.
const SINGLETONS: [(&str, &str); 6] = [
    ("daos", "tables"),
    ("migrations", "tables or migrations"),
    ("migrations/postgres", "tables or migrations"),
    ("migrations/cassandra", "tables or migrations"),
    ("api", "API routes"),
    ("status_api", "API routes"),
];

/// What `--as` and `--priority` did to a release.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct InstanceEdits {
    /// The plugin that it is an instance of.
    pub original: Option<String>,
    pub priority: Option<i32>,
}

impl InstanceEdits {
    /// Reads the changes back from the code that kctl has wrapped around the handler.
    pub fn of(package: &Package) -> Self {
        let Some((_path, source)) = find_module(package, "handler") else {
            return Self::default();
        };
        let (_original_source, changes) = wrap::unwrap_handler(source);
        changes
    }
}

impl fmt::Display for InstanceEdits {
    /// One line for each change.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(original) = &self.original {
            writeln!(f, "  instance   of {original}")?;
        }
        if let Some(priority) = self.priority {
            writeln!(f, "  priority   {priority}")?;
        }
        Ok(())
    }
}

/// Gives the plugin another name, another priority or both, and checks the result by loading it.
///
/// # Errors
/// `INSTANCE_UNSUPPORTED`, and those of an invalid name.
pub fn make(
    loaded: LoadedPackage,
    name: Option<&str>,
    priority: Option<i32>,
) -> Result<LoadedPackage, Fault> {
    let old = loaded.package.plugin.clone();
    let requested_name = name
        .map(parse_plugin_name)
        .transpose()
        .map_err(|e| e.hint("choose another name for --as"))?;
    // Asking for the name that the plugin has already is no rename.
    let name = requested_name.filter(|name| *name != old);
    if name.is_none() && priority.is_none() {
        return Ok(loaded);
    }

    let result = if loaded.package.runtime().is_lua() {
        change_lua_plugin(loaded, name.as_ref(), priority)
    } else {
        change_go_plugin(loaded, name.as_ref(), priority)
    };
    result.map_err(|fault| mention_request(fault, &old, name.as_ref()))
}

/// Begins the message of an [`unsupported`] error with what the user has asked for.
fn mention_request(fault: Fault, old: &PluginName, name: Option<&PluginName>) -> Fault {
    if fault.code != Code::INSTANCE_UNSUPPORTED {
        return fault;
    }
    let message = match name {
        Some(name) => format!("cannot make {name} of {old}: {}", fault.message),
        None => format!("cannot change the priority of {old}: {}", fault.message),
    };
    Fault { message, ..fault }
}

/// A plugin in Go has no sources to rename. Its priority is an option of its server.
fn change_go_plugin(
    mut loaded: LoadedPackage,
    name: Option<&PluginName>,
    priority: Option<i32>,
) -> Result<LoadedPackage, Fault> {
    if name.is_some() {
        return Err(unsupported(
            "it is an executable".into(),
            "--name gives it another name",
        ));
    }
    if let Some(priority) = priority {
        let mut options = ServerOptions::of(&loaded.package);
        options.override_priority(priority);
        loaded.package = options.apply(loaded.package)?;
    }
    Ok(loaded)
}

fn change_lua_plugin(
    mut loaded: LoadedPackage,
    name: Option<&PluginName>,
    priority: Option<i32>,
) -> Result<LoadedPackage, Fault> {
    let old = loaded.package.plugin.clone();
    if let Some(name) = name {
        loaded = rename_modules(loaded, name)?;
    }
    if let Some(priority) = priority {
        loaded.package = with_priority(&loaded.package, priority)?;
    }

    let mut inspection = load_in_linter(&loaded)?;
    if let Some(name) = name
        && must_overwrite_schema_name(&inspection, name)
    {
        loaded.package = edit_module(&loaded.package, "schema", |source| {
            wrap::wrap_schema(source, name)
        })?;
        inspection = load_in_linter(&loaded)?;
    }
    verify(&inspection, &old, name, priority)?;
    Ok(loaded)
}

/// Gives the modules another name, without loading the result.
pub fn rename_modules(loaded: LoadedPackage, name: &PluginName) -> Result<LoadedPackage, Fault> {
    if is_bundled(loaded.package.plugin.as_str()) {
        return bundled::rename(loaded, name);
    }
    ensure_no_singleton(&loaded.package)?;
    rename::rename(loaded, name)
}

fn load_in_linter(loaded: &LoadedPackage) -> Result<Inspection, Fault> {
    inspect(loaded).map_err(|e| packing_error(Code::IO, e.to_string()))
}

/// The schema's `name` must be the new name too. Often it is already, because the schema computes
/// it or takes it from a renamed constant.
fn must_overwrite_schema_name(inspection: &Inspection, name: &PluginName) -> bool {
    let Ok(schema) = &inspection.schema else {
        // The linter cannot load the schema, so its name may be wrong.
        return true;
    };
    match &schema.name {
        Some(schema_name) => schema_name != name.as_str(),
        // Schemas from before Kong 1.0 have no name.
        None => false,
    }
}

/// Sets the priority, without checking the result.
pub fn with_priority(package: &Package, priority: i32) -> Result<Package, Fault> {
    edit_module(package, "handler", |source| {
        let (source, changes) = wrap::unwrap_handler(source);
        wrap::wrap_handler(
            &source,
            &InstanceEdits {
                priority: Some(priority),
                ..changes
            },
        )
    })
}

/// Why a plugin cannot be changed as requested, and what to do. [`make`] adds the request to the
/// message.
fn unsupported(why: String, hint: &str) -> Fault {
    Fault::new(Code::INSTANCE_UNSUPPORTED, why).hint(hint)
}

/// Fails if the plugin has one of the [`SINGLETONS`], unless that is only `return {}`.
fn ensure_no_singleton(package: &Package) -> Result<(), Fault> {
    for (name, what) in SINGLETONS {
        if let Some((path, source)) = find_module(package, name)
            && !returns_empty_table(source)
        {
            return Err(unsupported(
                format!(
                    "it has {what} of its own ({path}), and two instances would claim the same ones"
                ),
                "install it once; --priority without --as changes its place among the plugins",
            ));
        }
    }
    Ok(())
}

fn returns_empty_table(source: &[u8]) -> bool {
    let tokens = stream_tokens(source).map(|(token, _)| token);
    tokens.eq([
        LuaToken::Name("return"),
        LuaToken::Sign(b'{'),
        LuaToken::Sign(b'}'),
    ])
}

/// Compares the loaded instance with the request.
fn verify(
    inspection: &Inspection,
    old: &PluginName,
    name: Option<&PluginName>,
    priority: Option<i32>,
) -> Result<(), Fault> {
    // A copy of a bundled plugin may not load here, because it uses parts of Kong that the linter
    // lacks. So a mere rename is left to the test on each node. A priority must be checked here.
    if is_bundled(old.as_str()) && priority.is_none() {
        return Ok(());
    }
    let handler = inspection.handler.as_ref().map_err(|why| load_error(why))?;
    if let Some(priority) = priority {
        verify_priority(handler, priority)?;
    }
    if let Some(name) = name {
        verify_name(inspection, old, name)?;
    }
    Ok(())
}

fn verify_priority(handler: &Handler, priority: i32) -> Result<(), Fault> {
    if handler.is_shared {
        let why = "its handler comes from a module outside the plugin, \
                   so others may get the priority too";
        return Err(mismatch_error(why.into()));
    }
    if handler.priority != Some(f64::from(priority)) {
        let why = format!("its handler does not keep the PRIORITY {priority}");
        return Err(mismatch_error(why));
    }
    Ok(())
}

fn verify_name(inspection: &Inspection, old: &PluginName, name: &PluginName) -> Result<(), Fault> {
    let schema = inspection.schema.as_ref().map_err(|why| load_error(why))?;
    if let Some(schema_name) = &schema.name
        && schema_name != name.as_str()
    {
        let why = format!("its schema keeps the name {schema_name:?}");
        return Err(mismatch_error(why));
    }
    // The instance must not require modules of the original, which a node may lack. Those of a
    // bundled plugin are always there.
    if is_bundled(old.as_str()) {
        return Ok(());
    }
    let old_prefix = format!("kong.plugins.{old}.");
    let mut outside_modules = inspection.foreign.iter();
    match outside_modules.find(|module| module.starts_with(&old_prefix)) {
        Some(module) => Err(mismatch_error(format!(
            "it still requires {module}, by a name that kctl cannot follow"
        ))),
        None => Ok(()),
    }
}

fn load_error(why: &str) -> Fault {
    unsupported(
        format!("the linter cannot load the result to check it: {why}"),
        "kctl plugin lint without --as and --priority shows whether the plugin itself loads",
    )
}

fn mismatch_error(why: String) -> Fault {
    unsupported(why, "copy the plugin and change it by hand")
}

/// The path and the source of one of the plugin's own modules.
fn find_module<'p>(package: &'p Package, name: &str) -> Option<(String, &'p [u8])> {
    let paths = [format!("{name}.lua"), format!("{name}/init.lua")];
    paths
        .into_iter()
        .find_map(|path| package.file(&path).map(|source| (path, source)))
}

/// Changes the source of one of the plugin's own modules, if it has that module.
fn edit_module(
    package: &Package,
    name: &str,
    change: impl Fn(&[u8]) -> Vec<u8>,
) -> Result<Package, Fault> {
    let target = find_module(package, name)
        .map(|(path, _)| format!("kong/plugins/{}/{path}", package.plugin));
    let files = package.installed_files().map(|(path, source)| {
        let source = if Some(&path) == target.as_ref() {
            change(source)
        } else {
            source.to_vec()
        };
        (path, source)
    });
    rebuild(package, &package.plugin, files.collect())
}

/// A package like `old` with other files, whose paths are like `kong/plugins/NAME/handler.lua`.
/// Files outside the plugin's directory become its `extras`.
fn rebuild(
    old: &Package,
    name: &PluginName,
    installed_files: Vec<(String, Vec<u8>)>,
) -> Result<Package, Fault> {
    let plugin_dir = format!("kong/plugins/{name}/");
    let mut files = Vec::new();
    let mut extras = Vec::new();
    for (path, bytes) in installed_files {
        match path.strip_prefix(&plugin_dir) {
            Some(rest) => files.push((rest.to_owned(), bytes)),
            None => extras.push((path, bytes)),
        }
    }

    let new = Package::new(name.clone(), files)?.with_extras(extras)?;
    // kctl generates a missing version from the digest, which has just changed with the files.
    let version = if old.version == old.generated_version() {
        new.generated_version()
    } else {
        old.version.clone()
    };
    Ok(Package {
        version,
        left_out: old.left_out.clone(),
        origin: old.origin.clone(),
        libraries: old.libraries.clone(),
        ..new
    })
}
