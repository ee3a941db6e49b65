//! Scans a plugin's source text without running it: which modules it requires, and what it may do to its node.

mod versions;

use std::collections::{BTreeMap, BTreeSet};

use kctl_package::{Require, Scan};
use kctl_shared::codes::Code;

use super::dicts;
use super::job::{PluginJob, RawFinding};

/// Modules below `kong.plugins.NAME` that Kong or its worker loads by itself.
const ENTRIES: [&str; 7] = [
    "handler",
    "schema",
    "daos",
    "api",
    "status_api",
    "migrations",
    "migrations.init",
];

/// The plugin's files by key, read once.
#[derive(Debug)]
pub struct Sources<'a> {
    job: &'a PluginJob,
    scans: BTreeMap<&'a str, Scan>,
}

impl<'a> Sources<'a> {
    pub fn new(job: &'a PluginJob, files: &'a [Vec<u8>]) -> Self {
        let lua = job
            .files
            .iter()
            .zip(files)
            .filter(|(head, _)| head.key.ends_with(".lua"));
        Self {
            job,
            scans: lua
                .map(|(head, bytes)| (head.key.as_str(), Scan::of(bytes)))
                .collect(),
        }
    }

    fn own(&self) -> String {
        format!("kong.plugins.{}.", self.job.plugin)
    }

    /// The key of a module's file.
    fn file(&self, module: &str) -> Option<&'a str> {
        let path = module.replace('.', "/");
        let ways = [format!("{path}.lua"), format!("{path}/init.lua")];
        ways.iter()
            .find_map(|w| self.scans.get_key_value(w.as_str()).map(|(key, _)| *key))
    }

    /// The files that the plugin cannot work without. A library may have functions and branches that never run.
    pub fn needed(&self) -> BTreeSet<&'a str> {
        let own = self.own().replace('.', "/");
        let mut needed = self.reachable_by(|file, require| {
            !(require.optional || require.conditional)
                && (file.starts_with(&own) || !require.deferred)
        });
        // Only a Kong with a database loads migrations.
        needed.retain(|file| !file.starts_with(&format!("{own}migrations")));
        needed
    }

    /// Pairs of a file and a module that its main chunk requires on every path.
    pub fn unconditional(&self) -> BTreeSet<(String, String)> {
        let mut pairs = BTreeSet::new();
        for (file, scan) in &self.scans {
            let plain = scan
                .requires
                .iter()
                .filter(|r| !(r.optional || r.conditional || r.deferred));
            pairs.extend(
                plain.filter_map(|require| Some(((*file).to_owned(), require.module.clone()?))),
            );
        }
        pairs
    }

    /// Files that Kong loads, and those that they require, at once or later, through the requires that `follows` accepts.
    fn reachable_by(&self, follows: impl Fn(&str, &Require) -> bool) -> BTreeSet<&'a str> {
        let mut found = BTreeSet::new();
        let mut todo: Vec<&str> = ENTRIES
            .iter()
            .filter_map(|e| self.file(&format!("{}{e}", self.own())))
            .collect();
        while let Some(file) = todo.pop() {
            if found.insert(file) {
                let requires = self
                    .scans
                    .get(file)
                    .into_iter()
                    .flat_map(|scan| &scan.requires);
                let followed = requires.filter(|require| follows(file, require));
                todo.extend(followed.filter_map(|require| self.file(require.module.as_ref()?)));
            }
        }
        // Migrations are required by the names in their list.
        let migrations = format!("kong/plugins/{}/migrations/", self.job.plugin);
        found.extend(self.scans.keys().filter(|k| k.starts_with(&migrations)));
        found
    }

    /// All findings, without duplicates. `listed` tells whether Kong includes a module that is not its own, and `ran`
    /// whether loading the plugin ran a file.
    pub fn findings(
        &self,
        listed: &dyn Fn(&str) -> bool,
        ran: &dyn Fn(&str) -> bool,
    ) -> Vec<RawFinding> {
        let mut found: Vec<RawFinding> = Vec::new();
        let mut seen = BTreeSet::new();
        let reachable = self.reachable_by(|_, _| true);

        for (file, scan) in self
            .scans
            .iter()
            .filter(|(file, _)| reachable.contains(*file))
        {
            for require in &scan.requires {
                let said = match &require.module {
                    None => Some((
                        Code::DYNAMIC_REQUIRE,
                        "the required module is only known at run time".to_owned(),
                    )),
                    Some(module) if self.is_gone(module) => None,
                    Some(module) => self.required(module, require.optional, listed),
                };
                let Some((rule, message)) = said else {
                    continue;
                };
                if seen.insert((rule.clone(), message.clone())) || rule == Code::DYNAMIC_REQUIRE {
                    found.push(raw(rule, file, require.line, message));
                }
            }

            for dict in &scan.dicts {
                if dicts::provides(&dict.name, self.job.kong) || self.job.dicts.contains(&dict.name)
                {
                    continue;
                }
                let message = format!(
                    "ngx.shared.{} is nil unless nginx creates it: the plugin does not declare `nginx_http_lua_shared_dict = {0} 10m`",
                    dict.name
                );
                if seen.insert((Code::SHARED_DICT_UNDECLARED, message.clone())) {
                    found.push(raw(Code::SHARED_DICT_UNDECLARED, file, dict.line, message));
                }
            }

            for mention in &scan.mentions {
                let (rule, what) = meaning(&mention.name);
                if seen.insert((rule.clone(), format!("{file} {}", mention.name))) {
                    found.push(raw(
                        rule,
                        file,
                        mention.line,
                        format!("{} {what}", mention.name),
                    ));
                }
            }
        }
        found.extend(self.gone(&reachable, ran));
        found.extend(self.taken());
        found
    }

    fn required(
        &self,
        module: &str,
        optional: bool,
        listed: &dyn Fn(&str) -> bool,
    ) -> Option<(Code, String)> {
        if self.file(module).is_some() {
            return None;
        }

        if let Some((_, file)) = self.job.beside.iter().find(|(m, _)| m == module) {
            if self.job.known.has(module) || listed(module) {
                return Some((
                    Code::MODULE_KONGS_OWN,
                    format!(
                        "{module} is required; Kong loads its own one, and {file} is not packed"
                    ),
                ));
            }
            return Some((
                Code::MODULE_LEFT_OUT,
                format!(
                    "{module} is required, but {file} is outside the plugin's directory and is not packed"
                ),
            ));
        }

        if module.starts_with(&self.own()) {
            let rule = if optional {
                Code::DEPENDENCY_OPTIONAL
            } else {
                Code::MODULE_NOT_PACKAGED
            };
            return Some((rule, format!("{module} is required, but not packed")));
        }

        if module == "kong" || module.starts_with("kong.") {
            return match plugin_of(module) {
                Some(name) if self.job.known.has(module) => Some((
                    Code::BUNDLED_MODULE,
                    format!("{module} is a part of Kong's own plugin {name}"),
                )),
                Some(name) => Some((
                    Code::OTHER_PLUGIN,
                    format!("{module} is a part of the plugin {name}"),
                )),
                None => None,
            };
        }

        match module {
            "ffi" => Some((Code::FFI, "ffi is required".to_owned())),
            _ if listed(module) => None,
            _ if optional => Some((
                Code::DEPENDENCY_OPTIONAL,
                format!("{module} is used if it is installed; Kong does not include it"),
            )),
            _ => Some((
                Code::DEPENDENCY,
                format!(
                    "{module} is required, but Kong does not include it: nodes without it cannot load the plugin"
                ),
            )),
        }
    }
}

/// The plugin in whose directory a module is.
fn plugin_of(module: &str) -> Option<&str> {
    Some(module.strip_prefix("kong.plugins.")?.split_once('.')?.0)
}

fn meaning(name: &str) -> (Code, &'static str) {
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
        _ => (Code::TOUCHES_FILES, "accesses files of the node"),
    }
}

fn raw(rule: Code, file: &str, line: usize, message: String) -> RawFinding {
    RawFinding {
        rule,
        file: file.to_owned(),
        line: u32::try_from(line).unwrap_or(0),
        message,
    }
}
