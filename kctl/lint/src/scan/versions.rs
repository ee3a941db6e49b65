//! The part of the linter's source scan that depends on the version of Kong. It finds modules that
//! the plugin requires from Kong although this version lacks them, and modules of the plugin that
//! would hide one of Kong's.
//!
//! A `require` is `optional` inside a `pcall`. `has_run` tells whether a file ran when the linter
//! loaded the plugin.

use std::collections::BTreeSet;

use kctl_package::lua::{Require, Scan};
use kctl_package::{KnownKong, module_name};
use kctl_protocol::codes::Code;

use super::{PluginTexts, plugin_of};
use crate::job::RawFinding;

/// How the plugin uses one of its files on this version of Kong.
#[derive(Clone, Copy)]
struct FileUsage {
    /// The plugin loads the file, or may require it later without a `pcall`.
    is_used: bool,
    /// The file ran to its end when the linter loaded the plugin.
    has_run: bool,
}

impl PluginTexts<'_> {
    /// Whether the name belongs to Kong itself, but neither this version nor the plugin has such a
    /// module.
    pub(super) fn is_missing_in_kong(&self, module: &str) -> bool {
        let belongs_to_kong = match plugin_of(module) {
            Some(plugin) => plugin != self.job.plugin && self.job.kong_contents.bundles(plugin),
            None => module.starts_with("kong."),
        };
        belongs_to_kong && !self.exists_anywhere(module)
    }

    fn exists_anywhere(&self, module: &str) -> bool {
        self.job.kong_contents.has_module(module)
            || self.is_packed(module)
            || self.find_left_out_file(module).is_some()
    }

    /// Finds requires of modules that this Kong lacks. Skips fallbacks for other versions of Kong.
    /// `reachable` has the files that the plugin requires by a constant name, on any path.
    pub(super) fn find_missing_modules(
        &self,
        reachable: &BTreeSet<&str>,
        has_run: &dyn Fn(&str) -> bool,
    ) -> Vec<RawFinding> {
        let used = self.find_files_used_on_this_kong(has_run);
        let has_computed_require = self.has_computed_require(&used);

        let mut findings = Vec::new();
        for (file, scan) in &self.scans {
            // A computed name may stand for any file that no constant name reaches.
            let may_be_required = has_computed_require && !reachable.contains(file);
            let usage = FileUsage {
                is_used: used.contains(file) || may_be_required,
                has_run: has_run(file),
            };
            let mut reported = BTreeSet::new();
            for require in &scan.requires {
                if let Some((rule, message)) = self.describe_missing_module(require, scan, usage)
                    && reported.insert(message.clone())
                {
                    findings.push(RawFinding::of_require(rule, file, require, message));
                }
            }
        }
        findings
    }

    /// Whether one of the files requires a module by a computed name, without a `pcall`.
    pub fn has_computed_require(&self, files: &BTreeSet<&str>) -> bool {
        self.scans
            .iter()
            .filter(|(file, _)| files.contains(**file))
            .flat_map(|(_, scan)| &scan.requires)
            .any(|require| require.module.is_none() && !require.optional)
    }

    /// Returns the rule and the message for a `require` in the file of `scan`. `None` if this Kong
    /// has its module, or if the plugin avoids the module on this version of Kong.
    fn describe_missing_module(
        &self,
        require: &Require,
        scan: &Scan,
        usage: FileUsage,
    ) -> Option<(Code, String)> {
        let module = require.module.as_deref()?;
        if !self.is_missing_in_kong(module) || self.is_fallback(require, module, scan) {
            return None;
        }

        let kong = self.job.kong;
        if require.optional {
            let message = format!("{module} is used if it exists; Kong {kong} does not have it");
            return Some((Code::DEPENDENCY_OPTIONAL, message));
        }
        // The file ran to its end without the module, so this version does not take that branch.
        if usage.has_run && is_top_level_branch(require) {
            return None;
        }
        if usage.is_used {
            let message = format!("{module} is required, but Kong {kong} does not have it");
            return Some((Code::MODULE_GONE, message));
        }
        // The plugin does not use this file on this Kong, so the module is optional.
        let message = format!("this file needs {module}, which Kong {kong} does not have");
        Some((Code::DEPENDENCY_OPTIONAL, message))
    }

    /// The files that the plugin uses on this version of Kong: those that were loaded, and those
    /// that it may require later without a `pcall`.
    fn find_files_used_on_this_kong(&self, has_run: &dyn Fn(&str) -> bool) -> BTreeSet<&str> {
        self.reachable_by(|file, require| {
            let required_file = require
                .module
                .as_deref()
                .and_then(|module| self.find_file(module));
            if required_file.is_some_and(has_run) {
                return true;
            }
            // The required file did not run although `file` did, so this Kong takes another branch.
            let was_skipped = has_run(file) && is_top_level_branch(require);
            !require.optional && !was_skipped
        })
    }

    /// Whether the `require` is only a fallback for other versions of Kong: the file can avoid it,
    /// and also requires the module that replaces `module` in this version.
    fn is_fallback(&self, require: &Require, module: &str, file: &Scan) -> bool {
        let replaces = |other: &str| {
            self.job.kong_contents.has_module(other) && KnownKong::may_replace(other, module)
        };
        (require.optional || require.is_in_branch) && file.modules().any(replaces)
    }

    /// Reports the packed library modules that Kong has too, with one finding for each library.
    pub(super) fn find_shadowing_modules(&self) -> Vec<RawFinding> {
        let kong = self.job.kong;
        let mut libraries = BTreeSet::new();
        let mut findings = Vec::new();
        for file in self.scans.keys() {
            let module = module_name(file);
            let is_own = module.starts_with(&self.module_prefix());
            if is_own || !self.job.kong_contents.has_module(&module) {
                continue;
            }
            // `resty.http.connect` belongs to the library `resty.http`.
            let library: Vec<String> = module.split('.').take(2).map(str::to_owned).collect();
            let is_first_of_library = libraries.insert(library);
            if is_first_of_library {
                let message = format!(
                    "Kong {kong} has {module} too, and would load this copy instead of its own"
                );
                findings.push(RawFinding::new(Code::MODULE_TAKEN, file, message));
            }
        }
        findings
    }
}

/// Whether the `require` is in a branch outside any function. Loading its file then shows whether
/// this version of Kong takes the branch.
fn is_top_level_branch(require: &Require) -> bool {
    require.is_in_branch && !require.is_in_function
}
