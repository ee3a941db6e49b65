//! Scans a plugin's source text without running it: which modules it requires, and what it may do
//! to its node.
//!
//! This finds problems in code that loading does not run. A `require` is `optional` in or after a
//! `pcall` of its module. A `file` is a path in the release, such as `kong/plugins/x/handler.lua`.

mod versions;

use std::collections::{BTreeMap, BTreeSet};

use kctl_package::lua::{Require, Scan};
use kctl_protocol::codes::Code;

use super::dicts;
use super::job::{PluginJob, RawFinding};

/// Modules below `kong.plugins.NAME` that Kong loads by itself.
const ENTRY_POINTS: [&str; 7] = [
    "handler",
    "schema",
    "daos",
    "api",
    "status_api",
    "migrations",
    "migrations.init",
];

/// The result of scanning each Lua file of the release.
#[derive(Debug)]
pub struct PluginTexts<'a> {
    job: &'a PluginJob,
    scans: BTreeMap<&'a str, Scan>,
}

impl<'a> PluginTexts<'a> {
    pub fn new(job: &'a PluginJob, files: &'a [Vec<u8>]) -> Self {
        let lua = job
            .files
            .iter()
            .zip(files)
            .filter(|(header, _)| header.path.ends_with(".lua"));
        Self {
            job,
            scans: lua
                .map(|(header, bytes)| (header.path.as_str(), Scan::of(bytes)))
                .collect(),
        }
    }

    /// The start of the names of the plugin's own modules.
    pub fn module_prefix(&self) -> String {
        format!("kong.plugins.{}.", self.job.plugin)
    }

    /// The file that `require` finds for a module.
    fn find_file(&self, module: &str) -> Option<&'a str> {
        let path = module.replace('.', "/");
        let paths = [format!("{path}.lua"), format!("{path}/init.lua")];
        paths.iter().find_map(|path| {
            self.scans
                .get_key_value(path.as_str())
                .map(|(file, _)| *file)
        })
    }

    /// Whether the release has the module, in Lua or as a compiled library.
    fn is_packed(&self, module: &str) -> bool {
        let library = format!("{}.so", module.replace('.', "/"));
        self.find_file(module).is_some() || self.job.files.iter().any(|file| file.path == library)
    }

    /// Whether the plugin's code puts the module into `package.loaded` or `package.preload`, so
    /// that it needs no file. A mock in an unused file does not count.
    fn is_defined_in_code(&self, module: &str) -> bool {
        self.scans.iter().any(|(file, scan)| {
            scan.defined_modules.iter().any(|defined| defined == module)
                && self.reachable_files().contains(file)
        })
    }

    /// The entry points, the files that they may reach through constant `require`s, and migrations.
    pub fn reachable_files(&self) -> BTreeSet<&'a str> {
        let every_require = |_file: &str, _: &Require| true;
        self.reachable_by(every_require)
    }

    /// The files that the plugin cannot work without. A `require` inside a function counts only in
    /// the plugin's own files, because a library may have functions that the plugin never calls.
    pub fn needed_files(&self) -> BTreeSet<&'a str> {
        let plugin_dir = self.module_prefix().replace('.', "/");
        let mut needed = self.reachable_by(|file, require| {
            let is_own_file = file.starts_with(&plugin_dir);
            is_unavoidable(require) && (is_own_file || !require.is_in_function)
        });
        // Only a Kong with a database loads migrations.
        needed.retain(|file| !file.starts_with(&format!("{plugin_dir}migrations")));
        needed
    }

    /// Pairs of a file and a module that its main chunk requires on every path.
    pub fn unconditional_requires(&self) -> BTreeSet<(String, String)> {
        let mut pairs = BTreeSet::new();
        for (file, scan) in &self.scans {
            for require in &scan.requires {
                let always_runs = is_unavoidable(require) && !require.is_in_function;
                if always_runs && let Some(module) = &require.module {
                    pairs.insert(((*file).to_owned(), module.clone()));
                }
            }
        }
        pairs
    }

    /// Walks from the [`ENTRY_POINTS`] along each `require` that `follows` accepts, and returns the
    /// files that it reaches. `follows` also gets the file that contains the `require`.
    fn reachable_by(&self, follows: impl Fn(&str, &Require) -> bool) -> BTreeSet<&'a str> {
        let mut reachable = BTreeSet::new();
        let mut pending: Vec<&str> = ENTRY_POINTS
            .iter()
            .filter_map(|entry_point| {
                self.find_file(&format!("{}{entry_point}", self.module_prefix()))
            })
            .collect();
        while let Some(file) = pending.pop() {
            let is_new = reachable.insert(file);
            if !is_new {
                continue;
            }
            let Some(scan) = self.scans.get(file) else {
                continue;
            };
            for require in &scan.requires {
                if follows(file, require)
                    && let Some(module) = &require.module
                    && let Some(required_file) = self.find_file(module)
                {
                    pending.push(required_file);
                }
            }
        }
        // No `require` in the plugin leads to its migrations: Kong loads them from a list of names.
        let migrations = format!("kong/plugins/{}/migrations/", self.job.plugin);
        reachable.extend(self.scans.keys().filter(|k| k.starts_with(&migrations)));
        reachable
    }

    /// Returns all findings, without duplicates. `kong_includes` tells whether Kong ships a
    /// third-party module, and `has_run` whether a file ran when the linter loaded the plugin.
    pub fn collect_findings(
        &self,
        kong_includes: &dyn Fn(&str) -> bool,
        has_run: &dyn Fn(&str) -> bool,
    ) -> Vec<RawFinding> {
        let reachable = self.reachable_files();
        let mut findings = Vec::new();
        let mut reported = BTreeSet::new();
        for (file, scan) in &self.scans {
            if !reachable.contains(file) {
                continue;
            }

            // A module or a dictionary is reported once for the whole plugin. Computed requires
            // all have the same message, but may load different modules, so each is reported.
            let requires = self.check_requires(file, scan, kong_includes);
            for finding in requires.into_iter().chain(self.check_dicts(file, scan)) {
                let is_new = reported.insert((finding.rule.clone(), finding.message.clone()));
                if is_new || finding.rule == Code::DYNAMIC_REQUIRE {
                    findings.push(finding);
                }
            }
            findings.extend(check_risky_functions(file, scan));
        }

        findings.extend(self.find_missing_modules(&reachable, has_run));
        findings.extend(self.find_shadowing_modules());
        findings
    }

    fn check_requires(
        &self,
        file: &str,
        scan: &Scan,
        kong_includes: &dyn Fn(&str) -> bool,
    ) -> Vec<RawFinding> {
        let findings = scan.requires.iter().filter_map(|require| {
            let (rule, message) = self.check_require(require, kong_includes)?;
            Some(RawFinding::of_require(rule, file, require, message))
        });
        findings.collect()
    }

    fn check_require(
        &self,
        require: &Require,
        kong_includes: &dyn Fn(&str) -> bool,
    ) -> Option<(Code, String)> {
        let Some(module) = &require.module else {
            let message = "the required module is only known at run time".to_owned();
            return Some((Code::DYNAMIC_REQUIRE, message));
        };
        // `find_missing_modules` reports those that this Kong lacks.
        if self.is_missing_in_kong(module) || self.is_defined_in_code(module) {
            return None;
        }
        self.check_module(module, require.optional, kong_includes)
    }

    /// Finds shared dictionaries that Kong does not create, and that the plugin does not ask for
    /// in its kctl.toml.
    fn check_dicts(&self, file: &str, scan: &Scan) -> Vec<RawFinding> {
        let mut findings = Vec::new();
        for dict in &scan.dicts {
            if dicts::provides(&dict.name, self.job.kong) || self.job.dicts.contains(&dict.name) {
                continue;
            }
            let message = format!(
                "ngx.shared.{} is nil unless nginx creates it: the plugin does not declare \
                 `nginx_http_lua_shared_dict = {0} 10m`",
                dict.name
            );
            findings.push(RawFinding::at_line(
                Code::SHARED_DICT_UNDECLARED,
                file,
                dict.line,
                message,
            ));
        }
        findings
    }

    /// Returns the rule and the message for a required module, or `None` if there is nothing to
    /// say.
    fn check_module(
        &self,
        module: &str,
        optional: bool,
        kong_includes: &dyn Fn(&str) -> bool,
    ) -> Option<(Code, String)> {
        if self.is_packed(module) {
            return None;
        }
        if let Some(file) = self.find_left_out_file(module) {
            return Some(self.describe_left_out_module(module, file, kong_includes));
        }
        if module.starts_with(&self.module_prefix()) {
            let rule = if optional {
                Code::DEPENDENCY_OPTIONAL
            } else {
                Code::MODULE_NOT_PACKAGED
            };
            return Some((rule, format!("{module} is required, but not packed")));
        }
        if module == "kong" || module.starts_with("kong.") {
            return self.check_kong_module(module);
        }
        check_third_party_module(module, optional, kong_includes)
    }

    /// The file of a module that the user's sources have, but that packing has left out.
    fn find_left_out_file(&self, module: &str) -> Option<&str> {
        let modules = &self.job.unpacked_modules;
        let (_, file) = modules.iter().find(|(name, _)| name == module)?;
        Some(file)
    }

    fn describe_left_out_module(
        &self,
        module: &str,
        file: &str,
        kong_includes: &dyn Fn(&str) -> bool,
    ) -> (Code, String) {
        if self.job.kong_contents.has_module(module) || kong_includes(module) {
            let message =
                format!("{module} is required; Kong loads its own one, and {file} is not packed");
            return (Code::MODULE_KONGS_OWN, message);
        }
        let message = format!(
            "{module} is required, but {file} is outside the plugin's directory and is not packed"
        );
        (Code::MODULE_LEFT_OUT, message)
    }

    /// Of Kong's modules, only those inside another plugin are worth a finding.
    fn check_kong_module(&self, module: &str) -> Option<(Code, String)> {
        let plugin = plugin_of(module)?;
        if self.job.kong_contents.has_module(module) {
            let message = format!("{module} is a part of Kong's own plugin {plugin}");
            return Some((Code::BUNDLED_MODULE, message));
        }
        let message = format!("{module} is a part of the plugin {plugin}");
        Some((Code::OTHER_PLUGIN, message))
    }
}

/// Whether neither a `pcall` nor a branch guards the `require`.
fn is_unavoidable(require: &Require) -> bool {
    !require.optional && !require.is_in_branch
}

fn check_third_party_module(
    module: &str,
    optional: bool,
    kong_includes: &dyn Fn(&str) -> bool,
) -> Option<(Code, String)> {
    match module {
        "ffi" => Some((Code::FFI, "ffi is required".to_owned())),
        _ if kong_includes(module) => None,
        _ if optional => Some((
            Code::DEPENDENCY_OPTIONAL,
            format!("{module} is used if it is installed; Kong does not include it"),
        )),
        _ => Some((
            Code::DEPENDENCY,
            format!(
                "{module} is required, but Kong does not include it: \
                 nodes without it cannot load the plugin"
            ),
        )),
    }
}

/// The plugin in whose directory a module is.
fn plugin_of(module: &str) -> Option<&str> {
    let (plugin, _rest) = module.strip_prefix("kong.plugins.")?.split_once('.')?;
    Some(plugin)
}

/// Reports functions such as `os.execute`, each once for the file.
fn check_risky_functions(file: &str, scan: &Scan) -> Vec<RawFinding> {
    let mut reported = BTreeSet::new();
    // `mentions` has only the uses of a fixed list of risky functions.
    scan.mentions
        .iter()
        .filter(|mention| reported.insert(&mention.name))
        .map(|mention| {
            let (rule, risk) = describe_risk(&mention.name);
            RawFinding::at_line(rule, file, mention.line, format!("{} {risk}", mention.name))
        })
        .collect()
}

fn describe_risk(name: &str) -> (Code, &'static str) {
    match name {
        "os.exit" => (Code::OS_EXIT_CALL, "ends the worker and all its requests"),
        "os.execute" | "io.popen" => (
            Code::RUNS_COMMANDS,
            "runs commands, which blocks the whole worker",
        ),
        "package.loadlib" => (Code::NATIVE_CODE, "loads a shared library"),
        "loadstring" | "load" | "loadfile" | "dofile" | "string.dump" => {
            (Code::LOADS_CODE, "creates code from text or files")
        }
        // `io.open`, `io.lines`, `os.remove` and `os.rename`
        _ => (Code::TOUCHES_FILES, "accesses files of the node"),
    }
}
