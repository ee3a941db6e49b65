//! Checks one plugin and collects the findings, with the severities that the policies set.

use kctl_package::{Clash, KnownKong, LoadedPackage};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::{plural, word_enum};
use serde::Serialize;

use super::job::{ChildMessage, FileHeader, Job, PluginJob, RawFinding};
use super::rules::{self, Policy, Severity};
use super::target::KongTarget;
use super::{child, described};

/// Limit for the findings of one rule in a report.
const MOST_PER_RULE: usize = 20;

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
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
}

impl Finding {
    /// The module that the plugin requires, but that neither it nor Kong has.
    pub fn missing_module(&self) -> Option<&str> {
        matches!(self.rule, Code::DEPENDENCY | Code::OTHER_PLUGIN)
            .then(|| self.message.split(' ').next())?
    }

    /// A finding about the whole plugin.
    pub(super) fn of_plugin(rule: Code, severity: Severity, message: String, help: String) -> Self {
        Self {
            rule,
            severity,
            file: String::new(),
            line: 0,
            message,
            help,
        }
    }
}

/// One plugin's findings, errors first.
#[derive(Clone, Debug, Default, Serialize)]
pub struct LintReport {
    /// Empty if there is none.
    pub plugin: String,
    pub version: String,
    /// Digest of the release; empty if there is none.
    pub digest: String,
    /// The version of Kong that the plugin was checked for.
    pub kong: String,
    pub priority: Option<f64>,
    pub verdict: Verdict,
    /// Modules that Kong does not include and that a node needs before Kong can load the plugin there.
    pub needs: Vec<String>,
    pub errors: usize,
    pub warnings: usize,
    pub findings: Vec<Finding>,
}

/// The rules for findings that arise while a module loads.
const LOAD_RULES: [Code; 5] = [
    Code::LOAD_CRASHED,
    Code::LOAD_ENDLESS,
    Code::LOAD_ERROR,
    Code::LOAD_NEEDS_NODE,
    Code::LOAD_UNCERTAIN,
];

word_enum! {
    #[derive(Default, Serialize)]
    #[serde(into = "String")]
    pub enum Verdict {
        #[default]
        Loads = "loads",
        LoadsWithNeeds = "loads with needs",
        Uncertain = "uncertain",
        Refused = "refused",
        /// An installed plugin without its files.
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
    pub(super) fn with_findings(self, mut findings: Vec<Finding>) -> Self {
        findings.sort_by_key(|f| std::cmp::Reverse(f.severity));
        let count = |severity| findings.iter().filter(|f| f.severity == severity).count();
        let errors = count(Severity::Error);
        let warnings = count(Severity::Warning);
        let doubt = findings
            .iter()
            .any(|f| matches!(f.rule, Code::LOAD_UNCERTAIN | Code::LOAD_NEEDS_NODE));
        let verdict = match (errors, self.needs.is_empty(), doubt) {
            (1.., ..) => Verdict::Refused,
            (0, _, true) => Verdict::Uncertain,
            (0, false, _) => Verdict::LoadsWithNeeds,
            (0, true, _) => Verdict::Loads,
        };
        Self {
            verdict,
            errors,
            warnings,
            findings,
            ..self
        }
    }

    /// The report for a plugin that could not be packed.
    pub fn refused(error: &Fault, name: &str, kong: KongTarget) -> Self {
        let Fault {
            code,
            message,
            hint,
        } = error.clone();
        Self::new(name, "", kong).with_findings(vec![Finding::of_plugin(
            code,
            Severity::Error,
            message,
            hint,
        )])
    }

    /// The report for a plugin that is refused only for its rockspec or name: that error and the findings in its files.
    pub fn unpacked(error: &Fault, judged: Self) -> Self {
        let refused = Self::refused(error, &judged.plugin, KongTarget::default());
        let findings = refused
            .findings
            .into_iter()
            .chain(judged.findings)
            .collect();
        let verdict = refused.verdict;
        let errors = judged.errors + 1;
        Self {
            findings,
            verdict,
            errors,
            digest: String::new(),
            ..judged
        }
    }

    /// Adds what was found by comparing with other releases.
    pub fn with_clashes(mut self, clashes: &[Clash], policies: &[Policy]) -> Self {
        let raw =
            |clash: &Clash| RawFinding::new(Code::MODULE_CLASH, &clash.path, clash.to_string());
        let mut all = std::mem::take(&mut self.findings);
        all.extend(findings(clashes.iter().map(raw).collect(), &[], policies));
        self.with_findings(all)
    }

    /// The first error.
    pub fn error(&self) -> Option<&Finding> {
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

/// The path under which the user knows a file of the release.
fn origin(loaded: &LoadedPackage, key: &str) -> String {
    let known = loaded.origins.iter().find(|(to, _)| to == key);
    known.map_or_else(|| key.to_owned(), |(_, from)| from.clone())
}

/// The job for a package, and the contents of its files.
pub(super) fn job<'a>(loaded: &'a LoadedPackage, kong: &KnownKong) -> (PluginJob, Vec<&'a [u8]>) {
    let package = &loaded.package;
    // Modules that travel beside the plugin are found as Lua would find them.
    let (files, contents) = package
        .placed()
        .map(|(key, bytes)| {
            (
                FileHeader {
                    chunk: origin(loaded, &key),
                    key,
                    size: bytes.len(),
                },
                bytes,
            )
        })
        .unzip();
    let job = PluginJob {
        plugin: package.plugin.to_string(),
        kong: kong.into(),
        known: kong.clone(),
        files,
        beside: package
            .left_out
            .iter()
            .flat_map(|f| modules_of(f))
            .collect(),
        dicts: package
            .nginx()
            .unwrap_or_default()
            .iter()
            .filter_map(|s| s.shared_dict().map(str::to_owned))
            .collect(),
    };
    (job, contents)
}

/// Checks a package in the isolated child.
///
/// # Errors
/// Those of starting a process.
pub fn judge(
    loaded: &LoadedPackage,
    kong: &KnownKong,
    policies: &[Policy],
) -> std::io::Result<LintReport> {
    if let Some(lua) = described::as_lua(loaded) {
        return Ok(LintReport {
            digest: loaded.package.digest().to_string(),
            ..judge(&lua, kong, policies)?
        });
    }
    let package = &loaded.package;
    let (job, bytes) = job(loaded, kong);
    let told = child::run(&Job::Plugin(job.clone()), &bytes)?;

    let odd = loaded.oddities.iter().cloned();
    let mut raws: Vec<_> = odd
        .map(|(rule, message)| RawFinding::new(rule, "", message))
        .collect();
    let mut priority = None;
    let mut loading = String::new();
    let mut needs = Vec::new();
    for line in told.lines {
        match line {
            ChildMessage::Found(raw) => raws.push(raw),
            ChildMessage::Needs(module) if !needs.contains(&module) => needs.push(module),
            ChildMessage::Priority(told) => priority = told,
            ChildMessage::Loading(module) => loading = module,
            _ => {}
        }
    }

    let file = format!("{}.lua", loading.replace('.', "/"));
    let file = if loading.is_empty() {
        String::new()
    } else {
        origin(loaded, &file)
    };
    // An error without a file belongs to the module that was being loaded.
    let dying = |r: &&mut RawFinding| r.file.is_empty() && LOAD_RULES.contains(&r.rule);
    raws.iter_mut()
        .filter(dying)
        .for_each(|r| r.file.clone_from(&file));
    if let Some(death) = told.death {
        let rule = if death.contains("come to an end") {
            Code::LOAD_ENDLESS
        } else {
            Code::LOAD_CRASHED
        };
        raws.push(RawFinding::new(
            rule,
            &file,
            format!("loading was stopped: {death}"),
        ));
    }

    let findings = findings(raws, &job.files, policies);
    let digest = package.digest().to_string();
    let report = LintReport::new(package.plugin.as_str(), &package.version, job.kong);
    Ok(LintReport {
        digest,
        priority,
        needs,
        ..report
    }
    .with_findings(findings))
}

fn findings(raws: Vec<RawFinding>, heads: &[FileHeader], policies: &[Policy]) -> Vec<Finding> {
    let mut found: Vec<Finding> = Vec::new();
    for raw in raws {
        let Some(rule) = rules::find(&raw.rule) else {
            continue;
        };
        let chosen = policies.iter().rev().find(|p| p.rule == rule.code);
        let Some(severity) = chosen.map_or(Some(rule.severity), |p| p.severity) else {
            continue;
        };
        // Lua reports a file by its name, the scanner by its key.
        let named = |h: &&FileHeader| h.key == raw.file || h.chunk == raw.file;
        let ending =
            |h: &&FileHeader| !raw.file.is_empty() && h.chunk.ends_with(&format!("/{}", raw.file));
        let head = heads
            .iter()
            .find(named)
            .or_else(|| heads.iter().find(ending));
        let finding = Finding {
            rule: raw.rule,
            severity,
            file: head.map_or(raw.file.clone(), |h| h.chunk.clone()),
            line: raw.line,
            message: raw.message,
            help: rule.help(),
        };
        let many = found.iter().filter(|f| f.rule == finding.rule).count() >= MOST_PER_RULE;
        if !many && !found.contains(&finding) {
            found.push(finding);
        }
    }
    found
}

/// The module names that a file outside the plugin may have, with each of its parent directories as the Lua root.
fn modules_of(file: &str) -> Vec<(String, String)> {
    let Some(bare) = file.strip_suffix(".lua") else {
        return Vec::new();
    };
    let bare = bare.strip_suffix("/init").unwrap_or(bare);
    let starts = std::iter::once(0).chain(bare.match_indices('/').map(|(at, _)| at + 1));
    starts
        .take(5)
        .map(|at| (bare[at..].replace('/', "."), file.to_owned()))
        .collect()
}
