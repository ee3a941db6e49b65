//! Checks whether an installed release would work on another version of Kong.
//!
//! The linter runs for the current and for the target version, and the findings are compared:
//!
//! - The release requires a module that only the target lacks, or brings a module that only the
//!   target ships too. That is an error, even if Kong would start.
//! - The linter reports an error for both versions. That becomes a warning: the release does run on
//!   the current version, so the linter must be wrong.

use std::collections::BTreeMap;

use kctl_package::lua::Scan;
use kctl_package::{LoadedPackage, Package, PackagedFile};
use kctl_protocol::codes::Code;
use kctl_protocol::digest::FileEntry;
use kctl_protocol::name::PluginName;

use super::check::check_package;
use super::report::{LintFinding, LintReport, Verdict};
use super::rules::{RuleOverride, Severity};
use super::target::KongTarget;

const TRY_ONE_NODE_HELP: &str =
    "upgrade Kong on one node first, and see kctl status before you restart it";

#[derive(Clone, Copy, Debug)]
pub struct UpgradeCheck<'a> {
    pub target: KongTarget,
    pub policies: &'a [RuleOverride],
}

impl UpgradeCheck<'_> {
    /// Lints a release for the target version. `current_kong` is the version that runs the release
    /// now, if there is one to compare with. `group` has the releases that Kong loads with it. The
    /// release may borrow their modules, that is, require them.
    ///
    /// # Errors
    /// Those of starting a process.
    pub fn check_release(
        self,
        package: &Package,
        current_kong: Option<KongTarget>,
        group: &[&Package],
    ) -> std::io::Result<LintReport> {
        // Lint the release together with the modules that it takes from other plugins.
        let borrowed_files = find_borrowed_files(package, group);
        let mut complete_package = package.clone();
        complete_package
            .extras
            .extend(borrowed_files.iter().cloned());
        let loaded = LoadedPackage::from(complete_package);
        let current_report = current_kong
            .map(|kong| check_package(&loaded, &kong.into(), self.policies))
            .transpose()?;
        let mut report = check_package(&loaded, &self.target.into(), self.policies)?;

        // `MODULE_TAKEN` means that Kong ships a module of the same name. Drop that finding for a
        // borrowed module: the report of the release that owns the module has it already.
        let is_borrowed = |finding: &LintFinding| {
            borrowed_files
                .iter()
                .any(|file| file.entry.path == finding.file)
        };
        let mut findings = report.take_findings();
        findings.retain(|finding| !(finding.rule == Code::MODULE_TAKEN && is_borrowed(finding)));
        for finding in &mut findings {
            self.adjust_severity(finding, current_report.as_ref());
        }
        findings.extend(self.check_name_is_free(&package.plugin));
        findings.extend(self.check_version_is_known());

        // Name the release by its own digest, without the borrowed files.
        report.digest = package.digest().to_string();
        Ok(report.with_findings(findings))
    }

    /// The report for a plugin whose files the cluster does not have. `why` and `help` become its
    /// warning.
    pub fn report_unchecked(
        self,
        plugin: &PluginName,
        version: &str,
        why: String,
        help: String,
    ) -> LintReport {
        let warning = LintFinding::of_plugin(Code::PLUGIN_NOT_OURS, Severity::Warning, why, help);
        let findings = self
            .check_name_is_free(plugin)
            .into_iter()
            .chain([warning])
            .collect();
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

    /// Sets the severity of a finding by whether the running version has it too. A policy for its
    /// rule wins.
    fn adjust_severity(self, finding: &mut LintFinding, current_report: Option<&LintReport>) {
        if self
            .policies
            .iter()
            .any(|policy| policy.rule == finding.rule)
        {
            return;
        }

        if let Some(current_report) = current_report
            && self.has_same_finding(current_report, finding)
        {
            if finding.severity == Severity::Error {
                soften_false_alarm(finding, current_report);
            }
            return;
        }

        let raised_severity = match current_report {
            Some(_) => severity_if_caused_by_upgrade(&finding.rule),
            None => severity_without_comparison(&finding.rule),
        };
        if let Some(severity) = raised_severity {
            finding.severity = severity;
        }
    }

    /// Compares the findings without the version of Kong that their messages name.
    fn has_same_finding(self, current_report: &LintReport, finding: &LintFinding) -> bool {
        let message = finding
            .message
            .replace(&format!("Kong {}", self.target), "");
        let current_kong = format!("Kong {}", current_report.kong);
        current_report.all_findings().any(|old| {
            old.rule == finding.rule
                && old.file == finding.file
                && old.message.replace(&current_kong, "") == message
        })
    }

    fn check_name_is_free(self, plugin: &PluginName) -> Option<LintFinding> {
        let fault = self.target.ensure_not_bundled(plugin).err()?;
        let help = "before the upgrade, install the plugin under another name, move its \
            configurations and remove it";
        Some(LintFinding::of_plugin(
            fault.code,
            Severity::Error,
            fault.message,
            help.to_owned(),
        ))
    }

    fn check_version_is_known(self) -> Option<LintFinding> {
        let target = self.target;
        let newest = KongTarget::default();
        if target.number() <= newest.number() {
            return None;
        }
        let message = format!("kctl knows Kong only up to {newest}, not what {target} changed");
        Some(LintFinding::of_plugin(
            Code::LOAD_UNCERTAIN,
            Severity::Warning,
            message,
            TRY_ONE_NODE_HELP.to_owned(),
        ))
    }
}

/// Turns an error into a warning. The linter reports it for the current Kong too, although the
/// plugin runs there.
fn soften_false_alarm(finding: &mut LintFinding, current_report: &LintReport) {
    finding.message = format!(
        "{}; the linter says so for Kong {} too, which runs the plugin",
        finding.message, current_report.kong
    );
    finding.help = TRY_ONE_NODE_HELP.to_owned();
    finding.rule = Code::LOAD_UNCERTAIN;
    finding.severity = Severity::Warning;
}

/// The severity of a finding that the target version has and the current one does not. `None` keeps
/// the rule's usual severity.
fn severity_if_caused_by_upgrade(rule: &Code) -> Option<Severity> {
    match rule {
        Code::MODULE_GONE | Code::DEPENDENCY | Code::MODULE_TAKEN | Code::MIGRATIONS_INVALID => {
            Some(Severity::Error)
        }
        Code::DEPENDENCY_OPTIONAL => Some(Severity::Warning),
        _ => None,
    }
}

/// The severity of a finding if there is no current version to compare with. The upgrade may not be
/// the cause then, so fewer rules are raised. `None` keeps the rule's usual severity.
fn severity_without_comparison(rule: &Code) -> Option<Severity> {
    match rule {
        Code::MODULE_GONE => Some(Severity::Error),
        Code::MODULE_TAKEN => Some(Severity::Warning),
        _ => None,
    }
}

/// The files of other releases that `package` requires, directly or not. All plugins of a Kong
/// share their modules.
fn find_borrowed_files(package: &Package, group: &[&Package]) -> Vec<PackagedFile> {
    let mut available_files: BTreeMap<String, &PackagedFile> = BTreeMap::new();
    for other in group.iter().filter(|other| other.plugin != package.plugin) {
        // `installed_files` yields the paths of `files`, then those of `extras`.
        let paths = other.installed_files().map(|(path, _)| path);
        let files = other.files.iter().chain(&other.extras);
        available_files.extend(paths.zip(files));
    }
    // The package's own files need not be borrowed, and are where the search begins.
    let mut pending_sources = Vec::new();
    for (path, bytes) in package.installed_files() {
        available_files.remove(&path);
        pending_sources.push(bytes);
    }

    let mut borrowed_files = Vec::new();
    while let Some(source) = pending_sources.pop() {
        for module in Scan::of(source).modules() {
            let path = module.replace('.', "/");
            let paths = [format!("{path}.lua"), format!("{path}/init.lua")];
            if let Some((path, file)) = paths
                .iter()
                .find_map(|path| available_files.remove_entry(path))
            {
                pending_sources.push(&file.bytes);
                let entry = FileEntry {
                    path,
                    ..file.entry.clone()
                };
                borrowed_files.push(PackagedFile {
                    entry,
                    bytes: file.bytes.clone(),
                });
            }
        }
    }
    borrowed_files
}
