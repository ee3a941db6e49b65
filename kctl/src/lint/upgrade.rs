//! Checks whether an installed release would work on another version of Kong.
//!
//! The linter runs for both versions, and the difference counts. What only the other version lacks or takes is an error,
//! even if Kong would start. An error for both versions is the linter's own limit, because the release does run.

use std::collections::BTreeMap;

use kctl_package::{LoadedPackage, Package, PackagedFile, Scan};
use kctl_shared::codes::Code;
use kctl_shared::digest::FileEntry;
use kctl_shared::name::PluginName;

use super::report::{Finding, LintReport, Verdict, judge};
use super::rules::{Policy, Severity};
use super::target::KongTarget;

#[derive(Clone, Copy, Debug)]
pub struct UpgradeCheck<'a> {
    pub target: KongTarget,
    pub policies: &'a [Policy],
}

impl UpgradeCheck<'_> {
    /// The report for a release. `running`: another version that runs it. `group`: the releases that Kong loads with it.
    ///
    /// # Errors
    /// Those of starting a process.
    pub fn release(
        self,
        package: &Package,
        running: Option<KongTarget>,
        group: &[&Package],
    ) -> std::io::Result<LintReport> {
        let borrowed = borrowed(package, group);
        let mut whole = package.clone();
        whole.extras.extend(borrowed.iter().cloned());
        let loaded = LoadedPackage::from(whole);
        let before = running
            .map(|kong| judge(&loaded, &kong.into(), self.policies))
            .transpose()?;
        let mut report = judge(&loaded, &self.target.into(), self.policies)?;

        let is_borrowed =
            |finding: &Finding| borrowed.iter().any(|file| file.entry.path == finding.file);
        let mut findings = std::mem::take(&mut report.findings);
        findings.retain(|finding| finding.rule != Code::MODULE_TAKEN || !is_borrowed(finding));
        findings
            .iter_mut()
            .for_each(|finding| self.weigh(finding, before.as_ref()));
        findings.extend(self.bundled(&package.plugin));
        findings.extend(self.unknown_version());

        report.digest = package.digest().to_string();
        Ok(report.with_findings(findings))
    }

    /// The report for a plugin whose files the cluster does not have. `why` and `help` become its warning.
    pub fn unchecked(
        self,
        plugin: &PluginName,
        version: &str,
        why: String,
        help: String,
    ) -> LintReport {
        let warning = Finding::of_plugin(Code::PLUGIN_NOT_OURS, Severity::Warning, why, help);
        let findings = self.bundled(plugin).into_iter().chain([warning]).collect();
        let report = LintReport::new(plugin.as_str(), version, self.target).with_findings(findings);
        LintReport {
            verdict: if report.errors > 0 {
                report.verdict
            } else {
                Verdict::Unchecked
            },
            ..report
        }
    }

    /// Sets the severity of a finding by whether the running version has it too. A policy for its rule wins.
    fn weigh(self, finding: &mut Finding, before: Option<&LintReport>) {
        if self
            .policies
            .iter()
            .any(|policy| policy.rule == finding.rule)
        {
            return;
        }
        let message = finding
            .message
            .replace(&format!("Kong {}", self.target), "");
        let has_it = |before: &LintReport| {
            let kong = format!("Kong {}", before.kong);
            let alike = |old: &&Finding| old.rule == finding.rule && old.file == finding.file;
            before
                .findings
                .iter()
                .filter(alike)
                .any(|old| old.message.replace(&kong, "") == message)
        };

        if let Some(before) = before.filter(|before| has_it(before)) {
            if finding.severity == Severity::Error {
                let message = format!(
                    "{}; the linter says so for Kong {} too, which runs the plugin",
                    finding.message, before.kong
                );
                let help = TRY_IT.to_owned();
                let rule = Code::LOAD_UNCERTAIN;
                let severity = Severity::Warning;
                *finding = Finding {
                    rule,
                    severity,
                    message,
                    help,
                    ..finding.clone()
                };
            }
            return;
        }

        match (before, &finding.rule) {
            (_, Code::MODULE_GONE)
            | (Some(_), Code::DEPENDENCY | Code::MODULE_TAKEN | Code::MIGRATIONS_INVALID) => {
                finding.severity = Severity::Error;
            }
            (None, Code::MODULE_TAKEN) | (Some(_), Code::DEPENDENCY_OPTIONAL) => {
                finding.severity = Severity::Warning;
            }
            _ => {}
        }
    }

    fn bundled(self, plugin: &PluginName) -> Option<Finding> {
        let taken = self.target.allows(plugin).err()?;
        let help = "before the upgrade, install the plugin under another name, move its configurations and remove it";
        Some(Finding::of_plugin(
            taken.code,
            Severity::Error,
            taken.message,
            help.to_owned(),
        ))
    }

    fn unknown_version(self) -> Option<Finding> {
        let target = self.target;
        let newest = KongTarget::default();
        let message = format!("kctl knows Kong only up to {newest}, not what {target} changed");
        (target.number() > newest.number()).then(|| {
            Finding::of_plugin(
                Code::LOAD_UNCERTAIN,
                Severity::Warning,
                message,
                TRY_IT.to_owned(),
            )
        })
    }
}

const TRY_IT: &str = "upgrade Kong on one node first, and see kctl status before you restart it";

/// The files of other releases that `package` requires, directly or not. All plugins of a Kong share their modules.
fn borrowed(package: &Package, group: &[&Package]) -> Vec<PackagedFile> {
    let others = group.iter().filter(|other| other.plugin != package.plugin);
    let files =
        others.flat_map(|other| other.placed().zip(other.files.iter().chain(&other.extras)));
    let mut offered: BTreeMap<String, &PackagedFile> =
        files.map(|((path, _), file)| (path, file)).collect();
    let mut todo = Vec::new();
    for (path, bytes) in package.placed() {
        offered.remove(&path);
        todo.push(bytes);
    }

    let mut found = Vec::new();
    while let Some(source) = todo.pop() {
        for module in Scan::of(source).modules() {
            let path = module.replace('.', "/");
            let ways = [format!("{path}.lua"), format!("{path}/init.lua")];
            if let Some((path, file)) = ways.iter().find_map(|way| offered.remove_entry(way)) {
                todo.push(&file.bytes);
                let entry = FileEntry {
                    path,
                    ..file.entry.clone()
                };
                found.push(PackagedFile {
                    entry,
                    bytes: file.bytes.clone(),
                });
            }
        }
    }
    found
}
