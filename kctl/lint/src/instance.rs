//! `--as` and `--priority`: makes a second instance of a plugin, which is a release of its own.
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
use kctl_package::lua::{Token, tokenize};
use kctl_package::{LoadedPackage, Package, packing_error, parse_plugin_name};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::{PluginName, is_bundled};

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
pub struct Changes {
    /// The plugin that it is an instance of.
    pub original: Option<String>,
    pub priority: Option<i32>,
}

impl Changes {
    pub fn of(package: &Package) -> Self {
        find_module(package, "handler")
            .map(|(_, source)| wrap::unwrap_handler(source).1)
            .unwrap_or_default()
    }
}

impl fmt::Display for Changes {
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
    mut loaded: LoadedPackage,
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

    let context = match &name {
        Some(name) => format!("cannot make {name} of {old}"),
        None => format!("cannot change the priority of {old}"),
    };
    // A plugin in Go has no sources to rename. Its priority is an option of its server.
    if !loaded.package.runtime().is_lua() {
        let (None, Some(priority)) = (&name, priority) else {
            return Err(unsupported(
                format!("{context}: it is an executable"),
                "--name gives it another name",
            ));
        };
        let mut options = ServerOptions::of(&loaded.package);
        options.override_priority(priority);
        loaded.package = options.apply(loaded.package)?;
        return Ok(loaded);
    }

    let add_context = |fault: Fault| match fault.code {
        Code::INSTANCE_UNSUPPORTED => Fault {
            message: format!("{context}: {}", fault.message),
            ..fault
        },
        _ => fault,
    };
    let load = |loaded: &LoadedPackage| {
        inspect(loaded).map_err(|e| packing_error(Code::IO, e.to_string()))
    };

    if let Some(name) = &name
        && is_bundled(old.as_str())
    {
        loaded = bundled::rename(loaded, name).map_err(add_context)?;
    } else if let Some(name) = &name {
        ensure_no_singleton(&loaded.package).map_err(add_context)?;
        loaded = rename::rename(loaded, name).map_err(add_context)?;
    }
    if let Some(priority) = priority {
        loaded.package = with_priority(&loaded.package, priority)?;
    }

    // The schema's `name` must be the new name too. Often it is already, because the schema
    // computes it or takes it from a renamed constant. Otherwise, add code that overwrites it.
    let mut inspection = load(&loaded)?;
    let schema_name = inspection
        .schema
        .as_ref()
        .ok()
        .and_then(|schema| schema.name.as_deref());
    if let Some(name) = &name
        && (inspection.schema.is_err()
            || schema_name.is_some_and(|schema_name| schema_name != name.as_str()))
    {
        loaded.package = edit_module(&loaded.package, "schema", |source| {
            wrap::wrap_schema(source, name)
        })?;
        inspection = load(&loaded)?;
    }

    verify(&inspection, &old, name.as_ref(), priority).map_err(add_context)?;
    Ok(loaded)
}

/// Sets the priority, without checking the result.
pub fn with_priority(package: &Package, priority: i32) -> Result<Package, Fault> {
    edit_module(package, "handler", |source| {
        let (source, changes) = wrap::unwrap_handler(source);
        wrap::wrap_handler(
            &source,
            &Changes {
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
    let is_empty = |source: &[u8]| {
        tokenize(source).0 == [Token::Name("return"), Token::Sign(b'{'), Token::Sign(b'}')]
    };
    for (name, what) in SINGLETONS {
        if let Some((path, _)) = find_module(package, name).filter(|(_, source)| !is_empty(source))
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

/// Compares the loaded instance with the request.
fn verify(
    inspection: &Inspection,
    old: &PluginName,
    name: Option<&PluginName>,
    priority: Option<i32>,
) -> Result<(), Fault> {
    let load_error = |why: &String| {
        unsupported(
            format!("the linter cannot load the result to check it: {why}"),
            "kctl plugin lint without --as and --priority shows whether the plugin itself loads",
        )
    };
    let fail_with = |why: String| Err(unsupported(why, "copy the plugin and change it by hand"));

    // Bundled plugins use parts of Kong that the linter lacks. The preflight loads them.
    if is_bundled(old.as_str()) && priority.is_none() {
        return Ok(());
    }
    let handler = inspection.handler.as_ref().map_err(load_error)?;
    if let Some(priority) = priority {
        if handler.is_shared {
            return fail_with(
                "its handler comes from a module outside the plugin, \
                 so others may get the priority too"
                    .into(),
            );
        }
        if handler.priority != Some(f64::from(priority)) {
            return fail_with(format!("its handler does not keep the PRIORITY {priority}"));
        }
    }

    let Some(name) = name else { return Ok(()) };
    let schema = inspection.schema.as_ref().map_err(load_error)?;
    if let Some(other) = schema
        .name
        .as_ref()
        .filter(|actual| *actual != name.as_str())
    {
        return fail_with(format!("its schema keeps the name {other:?}"));
    }
    // The instance must not require modules of the original, which a node may lack. Those of a
    // bundled plugin are always there.
    if is_bundled(old.as_str()) {
        return Ok(());
    }
    match inspection
        .foreign
        .iter()
        .find(|module| module.starts_with(&format!("kong.plugins.{old}.")))
    {
        Some(module) => fail_with(format!(
            "it still requires {module}, by a name that kctl cannot follow"
        )),
        None => Ok(()),
    }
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

/// A package like `old` with other files; their paths are relative to a Lua root.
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
