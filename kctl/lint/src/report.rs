//! The result of linting one plugin: its findings, and the verdict that follows from them. Each
//! finding has the severity of its rule, unless the user's `--policy` changes that.

use std::collections::{BTreeMap, BTreeSet};

use kctl_package::Clash;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::{plural, word_enum};
use serde::Serialize;

use super::job::{FileHeader, RawFinding};
use super::rules::{self, RuleOverride, Severity};
use super::target::KongTarget;

/// A report shows at most this many findings of one rule.
const MAX_PER_RULE: usize = 20;

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LintFinding {
    /// Stable code.
    pub rule: Code,
    pub severity: Severity,
    /// Path within the directory or archive; empty if the finding is about the whole plugin.
    pub file: String,
    /// From 1; 0 if unknown.
    pub line: u32,
    /// One sentence.
    pub message: String,
    /// What to do.
    pub help: String,
    /// The module that the plugin requires, but that neither it nor Kong has.
    #[serde(skip)]
    pub missing_module: Option<String>,
}

impl LintFinding {
    /// A finding about the whole plugin.
    pub(super) fn of_plugin(rule: Code, severity: Severity, message: String, help: String) -> Self {
        Self {
            rule,
            severity,
            file: String::new(),
            line: 0,
            message,
            help,
            missing_module: None,
        }
    }

    fn of_pack_error(error: &Fault) -> Self {
        let error = error.clone();
        Self::of_plugin(error.code, Severity::Error, error.message, error.hint)
    }
}

/// One plugin's findings, errors first.
#[derive(Clone, Debug, Default, Serialize)]
pub struct LintReport {
    /// The plugin's name; empty if the source has no plugin.
    pub plugin: String,
    pub version: String,
    /// Digest of the release; empty if there is none.
    pub digest: String,
    /// The version of Kong that the plugin was checked for.
    pub kong: String,
    pub priority: Option<f64>,
    pub verdict: Verdict,
    /// Modules that Kong does not include and that a node needs before Kong can load the plugin
    /// there.
    pub needs: Vec<String>,
    pub errors: usize,
    pub warnings: usize,
    pub findings: Vec<LintFinding>,
    /// Further findings of rules that have too many to show.
    #[serde(skip)]
    pub omitted: Vec<LintFinding>,
}

word_enum! {
    #[derive(Default, Serialize)]
    #[serde(into = "String")]
    pub enum Verdict {
        #[default]
        Loads = "loads",
        /// It loads on a node that has the modules in [`LintReport::needs`].
        LoadsWithNeeds = "loads with needs",
        /// The linter could not load all of it, for example because it needs files of the node.
        Uncertain = "uncertain",
        /// It has an error.
        Refused = "refused",
        /// The cluster does not have the files of this installed plugin.
        Unchecked = "unchecked",
    }
}

impl LintReport {
    /// A report without findings.
    pub(super) fn new(plugin: &str, version: &str, kong: KongTarget) -> Self {
        Self {
            plugin: plugin.into(),
            version: version.into(),
            kong: kong.to_string(),
            ..Self::default()
        }
    }

    /// Replaces the findings, and derives the counts and the verdict from them.
    pub(super) fn with_findings(self, mut findings: Vec<LintFinding>) -> Self {
        findings.sort_by_key(|f| std::cmp::Reverse(f.severity));
        let omitted = take_excess(&mut findings);
        let count = |severity| findings.iter().filter(|f| f.severity == severity).count();
        let errors = count(Severity::Error);
        let warnings = count(Severity::Warning);
        let is_uncertain = findings
            .iter()
            .any(|f| matches!(f.rule, Code::LOAD_UNCERTAIN | Code::LOAD_NEEDS_NODE));
        let verdict = if errors > 0 {
            Verdict::Refused
        } else if is_uncertain {
            Verdict::Uncertain
        } else if self.needs.is_empty() {
            Verdict::Loads
        } else {
            Verdict::LoadsWithNeeds
        };
        Self {
            verdict,
            errors,
            warnings,
            findings,
            omitted,
            ..self
        }
    }

    /// The report for a plugin that could not be packed.
    pub fn from_pack_error(error: &Fault, name: &str, kong: KongTarget) -> Self {
        Self::new(name, "", kong).with_findings(vec![LintFinding::of_pack_error(error)])
    }

    /// Adds an error of packing that still left the files readable, such as one in the rockspec or
    /// the plugin's name, to the `report` on those files.
    pub fn with_pack_error(error: &Fault, report: Self) -> Self {
        let mut findings = vec![LintFinding::of_pack_error(error)];
        findings.extend(report.findings);
        Self {
            findings,
            verdict: Verdict::Refused,
            errors: report.errors + 1,
            // A plugin that cannot be packed has no release.
            digest: String::new(),
            ..report
        }
    }

    /// Adds a finding for each module that clashes with one of another release.
    pub fn with_clashes(mut self, clashes: &[Clash], policies: &[RuleOverride]) -> Self {
        let raw_findings = clashes
            .iter()
            .map(|clash| RawFinding::new(Code::MODULE_CLASH, &clash.path, clash.to_string()));
        let mut all = self.take_findings();
        all.extend(apply_policies(raw_findings.collect(), &[], policies));
        self.with_findings(all)
    }

    /// The shown and the omitted findings.
    pub fn all_findings(&self) -> impl Iterator<Item = &LintFinding> {
        self.findings.iter().chain(&self.omitted)
    }

    /// Takes out the shown and the omitted findings.
    pub(super) fn take_findings(&mut self) -> Vec<LintFinding> {
        self.findings.append(&mut self.omitted);
        std::mem::take(&mut self.findings)
    }

    /// The first error.
    pub fn first_error(&self) -> Option<&LintFinding> {
        self.findings.iter().find(|f| f.severity == Severity::Error)
    }

    /// `0 errors, 1 warning (…)`, one line.
    pub fn summary(&self) -> String {
        let first = self
            .findings
            .iter()
            .find(|f| f.severity >= Severity::Warning);
        let first = first.map_or(String::new(), |f| format!(" ({})", f.message));
        format!(
            "{}, {}{first}",
            plural::count(self.errors, "error"),
            plural::count(self.warnings, "warning")
        )
    }
}

/// Takes out the findings of each rule beyond [`MAX_PER_RULE`].
fn take_excess(findings: &mut Vec<LintFinding>) -> Vec<LintFinding> {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    let excess = findings.extract_if(.., |finding| {
        let count = counts.entry(finding.rule.to_string()).or_default();
        *count += 1;
        *count > MAX_PER_RULE
    });
    excess.collect()
}

/// Sets each finding's severity, and gives it the user's path if it names one of the `files`. Drops
/// duplicates, and findings whose rule is unknown or turned off.
pub fn apply_policies(
    raw_findings: Vec<RawFinding>,
    files: &[FileHeader],
    policies: &[RuleOverride],
) -> Vec<LintFinding> {
    let mut findings: Vec<LintFinding> = Vec::new();
    let mut seen = BTreeSet::new();
    for raw in raw_findings {
        let Some(rule) = rules::find(&raw.rule) else {
            continue;
        };
        let Some(severity) = effective_severity(rule, policies) else {
            continue;
        };
        let users_path = find_file(files, &raw.file).map(|header| header.users_path.clone());
        let missing_module = match raw.rule {
            Code::DEPENDENCY | Code::OTHER_PLUGIN => raw.module,
            _ => None,
        };
        let finding = LintFinding {
            rule: raw.rule,
            severity,
            file: users_path.unwrap_or(raw.file),
            line: raw.line,
            message: raw.message,
            help: rule.help(),
            missing_module,
        };
        let key = (
            finding.rule.to_string(),
            finding.file.clone(),
            finding.line,
            finding.message.clone(),
        );
        if seen.insert(key) {
            findings.push(finding);
        }
    }
    findings
}

/// The severity from the last `--policy` for the rule, else the rule's own. `None` if the policy
/// turns the rule off.
fn effective_severity(rule: &rules::LintRule, policies: &[RuleOverride]) -> Option<Severity> {
    match policies.iter().rfind(|policy| policy.rule == rule.code) {
        Some(policy) => policy.severity,
        None => Some(rule.severity),
    }
}

/// Finds the file that a finding names. The scan of the sources uses the path in the release.
/// Lua's errors use the user's path, or only the file name if that path is long.
fn find_file<'a>(files: &'a [FileHeader], name: &str) -> Option<&'a FileHeader> {
    let exact = files
        .iter()
        .find(|file| file.path == name || file.users_path == name);
    if exact.is_some() || name.is_empty() {
        return exact;
    }
    files
        .iter()
        .find(|file| file.users_path.ends_with(&format!("/{name}")))
}
