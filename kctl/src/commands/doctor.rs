//! `kctl doctor`: lists problems, the root cause first, and how to fix them.

mod cluster;
mod local;
mod show;

use std::io::{self, BufRead as _, IsTerminal as _, Write as _};

use kctl_doctor::{Finding, Severity};
use kctl_shared::codes::Code;

use super::CommandContext;
use crate::cli::DoctorArgs;
use crate::fail::{CliError, Outcome};
use crate::output::Printer;

/// Checks the cluster through the control plane.
pub async fn cluster(ctx: &CommandContext, args: &DoctorArgs) -> Outcome {
    cluster::run(ctx, args).await
}

/// Checks the Kong on this machine; needs neither control plane nor agent.
pub async fn local(printer: &Printer, args: &DoctorArgs) -> Outcome {
    local::run(printer, args).await
}

/// Fails with the worst severity that was found.
fn verdict(findings: &[Finding]) -> Outcome {
    match findings.iter().map(|f| f.severity).min() {
        None => Ok(()),
        Some(Severity::Error) => Err(CliError::Found { errors: true }),
        Some(Severity::Warning) => Err(CliError::Found { errors: false }),
    }
}

fn status(findings: &[Finding]) -> &'static str {
    match findings.iter().map(|f| f.severity).min() {
        None => "ok",
        Some(Severity::Error) => "errors",
        Some(Severity::Warning) => "warnings",
    }
}

/// Asks before each repair that removes something or may not be what the user meant. Returns the repairs to make.
fn permitted(findings: Vec<Finding>, yes: bool) -> Outcome<Vec<Finding>> {
    let asking: Vec<&Finding> = findings.iter().filter(|f| f.asks).collect();
    if yes || asking.is_empty() {
        return Ok(findings);
    }

    if !io::stdin().is_terminal() {
        let codes = asking.iter().map(|f| f.code.as_str()).collect::<Vec<_>>().join(", ");
        let message =
            format!("fixing {codes} removes something or may not be what you want; nothing was changed");
        return Err(CliError::usage(
            Code::CONSENT_REQUIRED,
            message,
            "add --yes, or follow the fix lines by hand",
        ));
    }

    let mut kept = Vec::new();
    for finding in findings {
        if finding.asks {
            let mut err = io::stderr();
            write!(
                err,
                "{}: {}\n  {}\n  apply this fix? [y/N] ",
                finding.code, finding.message, finding.fix
            )?;
            err.flush()?;
            let mut line = String::new();
            io::stdin().lock().read_line(&mut line)?;
            if !matches!(line.trim(), "y" | "Y" | "yes") {
                continue;
            }
        }
        kept.push(finding);
    }
    Ok(kept)
}
