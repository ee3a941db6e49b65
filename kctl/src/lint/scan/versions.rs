//! The part of the scan that depends on the version of Kong. A module is *gone* if the plugin
//! requires it from Kong, but this version lacks it. It is *taken* if the plugin brings it, but
//! this version has one of the same name.

use std::collections::BTreeSet;

use kctl_package::{KnownKong, Require, Scan, module_name};
use kctl_shared::codes::Code;

use super::{Sources, plugin_of};
use crate::lint::job::RawFinding;

impl Sources<'_> {
    /// Whether the name belongs to Kong itself, but neither this version nor the plugin has such a
    /// module.
    pub(super) fn is_gone(&self, module: &str) -> bool {
        let belongs_to_kong = match plugin_of(module) {
            Some(plugin) => plugin != self.job.plugin && self.job.known.bundles(plugin),
            None => module.starts_with("kong."),
        };
        belongs_to_kong
            && !self.job.known.has_module(module)
            && self.find_file(module).is_none()
            && self.job.beside.iter().all(|(beside, _)| beside != module)
    }

    /// Finds requires of modules that this Kong lacks. Skips fallbacks for other versions of Kong.
    pub(super) fn find_gone_modules(
        &self,
        reachable: &BTreeSet<&str>,
        has_run: &dyn Fn(&str) -> bool,
    ) -> Vec<RawFinding> {
        // If the file ran, loading has shown whether this version takes the branch with the
        // require.
        let was_decided_by_loading = |file: &str, require: &Require| {
            has_run(file) && require.conditional && !require.deferred
        };
        let was_loaded = |require: &Require| {
            require
                .module
                .iter()
                .filter_map(|m| self.find_file(m))
                .any(has_run)
        };
        let needed = self.reachable_by(|file, require| {
            was_loaded(require) || !(require.optional || was_decided_by_loading(file, require))
        });
        // A computed name may stand for any of the other files.
        let mut requires = needed
            .iter()
            .filter_map(|file| self.scans.get(file))
            .flat_map(|scan| &scan.requires);
        let has_computed_require =
            requires.any(|require| require.module.is_none() && !require.optional);

        let kong = self.job.kong;
        let mut findings = Vec::new();
        for (file, scan) in &self.scans {
            let is_needed =
                needed.contains(file) || (has_computed_require && !reachable.contains(file));
            let mut reported = BTreeSet::new();
            for require in &scan.requires {
                let Some(module) = require
                    .module
                    .as_deref()
                    .filter(|module| self.is_gone(module))
                else {
                    continue;
                };
                if self.is_fallback(require, module, scan) {
                    continue;
                }

                let (rule, message) = if require.optional {
                    (
                        Code::DEPENDENCY_OPTIONAL,
                        format!("{module} is used if it exists; Kong {kong} does not have it"),
                    )
                } else if was_decided_by_loading(file, require) {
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
                if reported.insert(message.clone()) {
                    findings.push(RawFinding::of_require(rule, file, require, message));
                }
            }
        }
        findings
    }

    /// Whether the file can choose between the module and its replacement in this version.
    fn is_fallback(&self, require: &Require, module: &str, file: &Scan) -> bool {
        let replaces =
            |other: &str| self.job.known.has_module(other) && KnownKong::may_replace(other, module);
        (require.optional || require.conditional) && file.modules().any(replaces)
    }

    /// Modules beside the plugin that Kong has too; only the first of each library.
    pub(super) fn find_taken_modules(&self) -> Vec<RawFinding> {
        let kong = self.job.kong;
        let mut libraries = BTreeSet::new();
        let mut findings = Vec::new();
        for file in self.scans.keys() {
            let module = module_name(file);
            let belongs_to_kong = self.job.known.has_module(&module);
            let library: Vec<String> = module.split('.').take(2).map(str::to_owned).collect();
            if belongs_to_kong
                && !module.starts_with(&self.module_prefix())
                && libraries.insert(library)
            {
                let message = format!(
                    "Kong {kong} has {module} too, and would load this copy instead of its own"
                );
                findings.push(RawFinding::new(Code::MODULE_TAKEN, file, message));
            }
        }
        findings
    }
}
