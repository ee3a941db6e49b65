//! What a rockspec says about its rock: enough to resolve its dependencies and to fetch its
//! sources.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use super::{Evaluator, Rockspec, RockspecGlobals, RockspecValue, for_linux};
use crate::error::{packing_error, quote_name};

const MAX_LICENSE_CHARS: usize = 80;

#[derive(Clone, Debug)]
pub struct RockspecInfo {
    /// In lower case, as on a server.
    pub name: String,
    /// `VERSION-REVISION`.
    pub version: String,
    /// Empty if the rockspec names none.
    pub license: String,
    /// As LuaRocks writes them, e.g. `lua-resty-http ~> 0.11`.
    pub dependencies: Vec<String>,
    pub source: RockSource,
    /// The Lua files that it lists, relative to the sources.
    pub files: Vec<String>,
    /// Why kctl cannot take the modules from the sources: they need a C compiler, other commands or
    /// patches.
    pub needs_build: Option<Fault>,
}

/// The table `source` of a rockspec.
#[derive(Clone, Debug)]
pub struct RockSource {
    pub url: String,
    pub md5: Option<String>,
    /// The archive's file name, if it is not that of the URL.
    pub file: Option<String>,
    /// The directory of the sources within the archive or repository.
    pub dir: Option<String>,
    /// The tag or branch of a repository.
    pub reference: Option<String>,
}

impl RockspecInfo {
    /// Runs and checks a rockspec; `file` is its file name.
    ///
    /// # Errors
    /// `ROCKSPEC_INVALID`, `ROCKSPEC_ENDLESS`, `ROCKSPEC_NAME_MISMATCH`.
    pub fn read(file: &str, text: &[u8], lua: &dyn Evaluator) -> Result<Self, Fault> {
        let globals = lua.evaluate(file, text)?;
        let no_directory = "";
        let stem = file.trim_suffix(".rockspec");
        let spec = Rockspec::of(no_directory, stem, &globals)?;

        // `for_linux` yields a table and then its overrides for Unix and Linux, so the last wins.
        let source = |key: &str| {
            for_linux(globals.get("source"))
                .filter_map(|part| part.get(key)?.text())
                .last()
                .map(str::to_owned)
        };
        let license = globals
            .get("description")
            .and_then(|d| d.get("license"))
            .and_then(RockspecValue::text);
        let needs_compiler = spec.c_module.map(|module| {
            packing_error(
                Code::NATIVE_NOT_ALLOWED,
                format!("its module {} is built from C", quote_name(&module)),
            )
        });
        let needs_patches = find_source_changes(&globals);

        Ok(Self {
            name: spec.package.to_lowercase(),
            version: spec.version,
            license: license
                .unwrap_or_default()
                .chars()
                .filter(|c| !c.is_control())
                .take(MAX_LICENSE_CHARS)
                .collect(),
            dependencies: spec.dependencies,
            source: RockSource {
                url: source("url").unwrap_or_default(),
                md5: source("md5"),
                file: source("file"),
                dir: source("dir"),
                reference: source("tag").or_else(|| source("branch")),
            },
            files: spec.modules.into_iter().map(|(_, file)| file).collect(),
            needs_build: needs_compiler.or(spec.commands_error).or(needs_patches),
        })
    }
}

/// An error if the rockspec patches its sources or adds files to them.
fn find_source_changes(globals: &RockspecGlobals) -> Option<Fault> {
    let field = ["patches", "extra_files"].into_iter().find(|field| {
        for_linux(globals.get("build"))
            .filter_map(|build| build.get(field)?.table())
            .any(|entries| !entries.is_empty())
    })?;
    let message = format!("its rockspec changes the sources with build.{field}");
    Some(packing_error(Code::ROCKSPEC_BUILD_TYPE, message))
}
