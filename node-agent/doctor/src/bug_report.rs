//! The report that a user attaches to a bug: versions, and which of kctl's checks work on a node.
//!
//! Its types are an allow-list. They hold only numbers, and texts that are compiled into kctl. So
//! no name, path, setting or message of Kong can get in, and nothing has to be masked.
#![deny(clippy::disallowed_methods)]

mod cluster;
mod local;

use std::fmt;

use kctl_conf_editor::dialect::KongVersion;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use kctl_protocol::version::kong_numbers;
use serde::Serialize;

pub use self::local::Abilities;
use crate::DoctorFinding;

const UNKNOWN: &str = "unknown";

#[derive(Debug, Serialize)]
pub struct BugReport {
    kctl: &'static str,
    architecture: &'static str,
    linux: Version,
    members: Vec<Version>,
    /// The findings that belong to no node.
    findings: Vec<DoctorCause>,
    nodes: Vec<NodeReport>,
}

#[derive(Debug, Serialize)]
struct NodeReport {
    kong: Version,
    edition: &'static str,
    /// The version of the node's agent. `None` in a report on the local Kong.
    agent: Option<Version>,
    /// Where Kong keeps its configuration, such as a database. `None` in a report on a cluster.
    mode: Option<&'static str>,
    checks: Vec<Check>,
    findings: Vec<DoctorCause>,
}

#[derive(Debug, Serialize)]
struct Check {
    name: &'static str,
    /// True if there is no `cause`. The JSON output has both.
    works: bool,
    cause: Option<DoctorCause>,
}

/// Why something does not work, in kctl's own words.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct DoctorCause {
    code: Option<&'static str>,
    reason: &'static str,
}

pub type DoctorVerdict = Result<(), DoctorCause>;

/// The numbers of a version, without the words after them. Empty if it is unknown.
#[derive(Clone, Debug, Serialize)]
#[serde(into = "String")]
struct Version(Vec<u16>);

impl BugReport {
    fn new(kernel_release: &str, nodes: Vec<NodeReport>) -> Self {
        Self {
            kctl: env!("CARGO_PKG_VERSION"),
            architecture: std::env::consts::ARCH,
            linux: Version::parse(kernel_release),
            members: Vec::new(),
            findings: Vec::new(),
            nodes,
        }
    }
}

impl NodeReport {
    fn new(kong_version: &str, checks: Vec<Check>, findings: Vec<DoctorCause>) -> Self {
        let version = KongVersion::parse(kong_version).ok();
        // Printing the parsed version drops words before its numbers, such as `Kong Enterprise`.
        let numbers = version.map(|version| version.to_string());
        Self {
            kong: Version::parse(&numbers.unwrap_or_default()),
            edition: match version {
                Some(version) if version.is_enterprise() => "Enterprise",
                Some(_) => "open source",
                None => UNKNOWN,
            },
            agent: None,
            mode: None,
            checks,
            findings,
        }
    }
}

impl Check {
    fn new(name: &'static str, verdict: DoctorVerdict) -> Self {
        Self {
            name,
            works: verdict.is_ok(),
            cause: verdict.err(),
        }
    }
}

impl DoctorCause {
    pub(crate) const fn new(reason: &'static str) -> Self {
        Self { code: None, reason }
    }

    pub(crate) fn of_code(code: &Code) -> Self {
        match code.entry() {
            Some(entry) => Self {
                code: Some(entry.code.as_str()),
                reason: entry.means,
            },
            None => Self::new("A newer kctl has reported a code that this one does not know."),
        }
    }
}

impl From<&Failure> for DoctorCause {
    fn from(failure: &Failure) -> Self {
        Self::of_code(&failure.code)
    }
}

impl From<Failure> for DoctorCause {
    fn from(failure: Failure) -> Self {
        Self::from(&failure)
    }
}

/// Passes if the condition `holds`, and fails with the reason `otherwise` if not.
pub(crate) fn require(holds: bool, otherwise: &'static str) -> DoctorVerdict {
    if holds {
        Ok(())
    } else {
        Err(DoctorCause::new(otherwise))
    }
}

/// The causes of the findings about `node`, or of those that name no node.
fn list_findings(findings: &[DoctorFinding], node: Option<&str>) -> Vec<DoctorCause> {
    let selected = findings
        .iter()
        .filter(|finding| finding.node.as_deref() == node);
    selected
        .map(|finding| DoctorCause::of_code(&finding.code))
        .collect()
}

impl Version {
    fn parse(text: &str) -> Self {
        let numbers = kong_numbers(text);
        Self(
            numbers
                .split('.')
                .map_while(|number| number.parse().ok())
                .collect(),
        )
    }
}

impl From<Version> for String {
    fn from(version: Version) -> Self {
        version.to_string()
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str(UNKNOWN);
        }
        f.write_str(&Vec::from_iter(self.0.iter().map(u16::to_string)).join("."))
    }
}

impl fmt::Display for DoctorCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.reason)?;
        self.code.map_or(Ok(()), |code| write!(f, " ({code})"))
    }
}

impl fmt::Display for BugReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "kctl {} on Linux {}, {}",
            self.kctl, self.linux, self.architecture
        )?;
        for member in &self.members {
            writeln!(f, "member: kctl {member}")?;
        }
        for finding in &self.findings {
            writeln!(f, "⚠ {finding}")?;
        }
        self.nodes.iter().try_for_each(|node| write!(f, "\n{node}"))
    }
}

impl fmt::Display for NodeReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "Kong {}, edition: {}", self.kong, self.edition)?;
        if let Some(agent) = &self.agent {
            writeln!(f, "agent: kctl {agent}")?;
        }
        if let Some(mode) = self.mode {
            writeln!(f, "mode: {mode}")?;
        }
        for Check { name, cause, .. } in &self.checks {
            match cause {
                None => writeln!(f, "✔ {name}")?,
                Some(cause) => writeln!(f, "× {name}: {cause}")?,
            }
        }
        self.findings
            .iter()
            .try_for_each(|finding| writeln!(f, "⚠ {finding}"))
    }
}
