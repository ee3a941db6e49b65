//! `kctl doctor`: lists problems, the root cause first, and how to fix them.

pub mod cluster;
pub mod local;
mod show;

use kctl_client::{CliError, CommandOutcome, confirmation};
use kctl_doctor::{DoctorFinding, Severity};
use kctl_protocol::codes::Code;

/// Fails with the worst severity that was found. `Severity` sorts errors first, so `min` is the
/// worst.
fn fail_on_findings(findings: &[DoctorFinding]) -> CommandOutcome {
    match findings.iter().map(|f| f.severity).min() {
        None => Ok(()),
        Some(worst) => Err(CliError::ProblemsFound {
            errors: worst == Severity::Error,
        }),
    }
}

fn read_kernel_release() -> String {
    std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default()
}

fn overall_status(findings: &[DoctorFinding]) -> &'static str {
    match findings.iter().map(|f| f.severity).min() {
        None => "ok",
        Some(Severity::Error) => "errors",
        Some(Severity::Warning) => "warnings",
    }
}

/// Asks before each repair that removes something or may not be what the user meant. Returns the
/// repairs to make.
fn confirm_repairs(findings: Vec<DoctorFinding>, yes: bool) -> CommandOutcome<Vec<DoctorFinding>> {
    // `asks` marks such a repair.
    let need_confirmation: Vec<&DoctorFinding> = findings.iter().filter(|f| f.asks).collect();
    if yes || need_confirmation.is_empty() {
        return Ok(findings);
    }

    if !confirmation::has_terminal() {
        let codes = need_confirmation
            .iter()
            .map(|f| f.code.as_str())
            .collect::<Vec<_>>()
            .join(", ");
        let message = format!(
            "fixing {codes} removes something or may not be what you want; nothing was changed"
        );
        return Err(CliError::usage(
            Code::CONSENT_REQUIRED,
            message,
            "add --yes, or follow the fix lines by hand",
        ));
    }

    let mut confirmed = Vec::new();
    for finding in findings {
        let prompt = format!(
            "{}: {}\n  {}\n  apply this fix? [y/N] ",
            finding.code, finding.message, finding.fix
        );
        if !finding.asks || matches!(confirmation::ask(&prompt)?.as_str(), "y" | "Y" | "yes") {
            confirmed.push(finding);
        }
    }
    Ok(confirmed)
}
