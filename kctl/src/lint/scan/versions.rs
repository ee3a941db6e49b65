//! The findings that differ between versions of Kong: its modules that are gone, and names that it has taken.

use std::collections::BTreeSet;

use kctl_package::{KnownKong, Require, Scan, module_name};
use kctl_shared::codes::Code;

use super::super::job::RawFinding;
use super::{Sources, plugin_of, raw};

impl Sources<'_> {
    /// Whether the name belongs to Kong itself, but neither this version nor the plugin has such a module.
    pub(super) fn is_gone(&self, module: &str) -> bool {
        let is_kongs = match plugin_of(module) {
            Some(plugin) => plugin != self.job.plugin && self.job.known.bundles(plugin),
            None => module.starts_with("kong."),
        };
        is_kongs
            && !self.job.known.has(module)
            && self.file(module).is_none()
            && self.job.beside.iter().all(|(beside, _)| beside != module)
    }

    /// Finds requires of modules that this Kong lacks. Skips fallbacks for other versions of Kong.
    pub(super) fn gone(
        &self,
        reachable: &BTreeSet<&str>,
        ran: &dyn Fn(&str) -> bool,
    ) -> Vec<RawFinding> {
        // Loading has decided whether to take a branch of a main chunk.
        let is_decided =
            |file: &str, require: &Require| ran(file) && require.conditional && !require.deferred;
        let is_taken =
            |require: &Require| require.module.iter().filter_map(|m| self.file(m)).any(ran);
        let needed = self.reachable_by(|file, require| {
            is_taken(require) || !(require.optional || is_decided(file, require))
        });
        // A computed name may stand for any of the other files.
        let mut requires = needed
            .iter()
            .filter_map(|file| self.scans.get(file))
            .flat_map(|scan| &scan.requires);
        let is_dynamic = requires.any(|require| require.module.is_none() && !require.optional);

        let kong = self.job.kong;
        let mut found = Vec::new();
        for (file, scan) in &self.scans {
            let is_needed = needed.contains(file) || is_dynamic && !reachable.contains(file);
            let mut seen = BTreeSet::new();
            for require in &scan.requires {
                let Some(module) = require
                    .module
                    .as_deref()
                    .filter(|module| self.is_gone(module))
                else {
                    continue;
                };
                let (rule, message) = if self.is_fallback(require, module, scan) {
                    continue;
                } else if require.optional {
                    (
                        Code::DEPENDENCY_OPTIONAL,
                        format!("{module} is used if it exists; Kong {kong} does not have it"),
                    )
                } else if is_decided(file, require) {
                    continue;
                } else if is_needed {
                    (
                        Code::MODULE_GONE,
                        format!("{module} is required, but Kong {kong} does not have it"),
                    )
                } else {
                    (
                        Code::DEPENDENCY_OPTIONAL,
                        format!("this file needs {module}, which Kong {kong} does not have"),
                    )
                };
                if seen.insert(message.clone()) {
                    found.push(raw(rule, file, require.line, message));
                }
            }
        }
        found
    }

    /// Whether the file can choose between the module and its replacement in this version.
    fn is_fallback(&self, require: &Require, module: &str, file: &Scan) -> bool {
        let replaces =
            |other: &str| self.job.known.has(other) && KnownKong::succeeds(other, module);
        (require.optional || require.conditional) && file.modules().any(replaces)
    }

    /// Modules beside the plugin that Kong has too; only the first of each library.
    pub(super) fn taken(&self) -> Vec<RawFinding> {
        let kong = self.job.kong;
        let mut libraries = BTreeSet::new();
        let mut found = Vec::new();
        for file in self.scans.keys() {
            let module = module_name(file);
            let is_kongs = self.job.known.has(&module);
            let library: Vec<String> = module.split('.').take(2).map(str::to_owned).collect();
            if is_kongs && !module.starts_with(&self.own()) && libraries.insert(library) {
                let message = format!(
                    "Kong {kong} has {module} too, and would load this copy instead of its own"
                );
                found.push(raw(Code::MODULE_TAKEN, file, 0, message));
            }
        }
        found
    }
}
