//! `kctl doctor --local`: checks the Kong on this machine, without a control plane or an agent.
//!
//! The crate `kctl-doctor` gathers facts, diagnoses them and repairs. With `--fix`, this command
//! alternates repairs and new diagnoses for a few rounds.

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::time::Duration;

use kctl_doctor::gather::{KongLocation, gather};
use kctl_doctor::repair::repair;
use kctl_doctor::{Facts, Finding, Repair, diagnose, list_passed_checks};
use kctl_node_agent::gateway::Credentials;
use kctl_shared::codes::Code;
use serde::Serialize;

use super::{confirm_repairs, fail_on_findings, overall_status, show};
use crate::cli::DoctorArgs;
use crate::fail::Outcome;
use crate::output::{Printer, prefix_lines};

/// Limit of repair rounds: one repair may reveal the next problem.
const MAX_REPAIR_ROUNDS: usize = 3;
/// Limit for one of Kong's commands. The slowest, a start with a port clash, takes a few seconds.
const KONG_COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
const USUAL_KONG_PATHS: [&str; 4] = [
    "/usr/local/bin/kong",
    "/usr/bin/kong",
    "/opt/kong/bin/kong",
    "/usr/local/kong/bin/kong",
];

#[derive(Serialize)]
struct Report {
    /// `ok`, `warnings` or `errors`.
    status: &'static str,
    conf: PathBuf,
    prefix: PathBuf,
    findings: Vec<Finding>,
    /// What was checked and is fine.
    passed: Vec<String>,
    /// Codes of the problems that `--fix` solved.
    fixed: Vec<Code>,
    /// Why `--fix` stopped.
    not_fixed: Option<String>,
}

pub async fn run(printer: &Printer, args: &DoctorArgs) -> Outcome {
    let location = locate_kong(args);

    let (mut facts, mut findings) = examine(&location).await;
    let initial_codes: Vec<Code> = findings.iter().map(|f| f.code.clone()).collect();
    let mut not_fixed = None;
    // A repair may add a plugin to Kong's list, see it fail, and take it out again. Such errors
    // count as fixed too.
    let mut codes_from_repairs = Vec::new();

    if args.fix {
        for round in 0..MAX_REPAIR_ROUNDS {
            let repairs = select_repairable(&findings, args.migrations);
            // Later rounds repair newly found problems. Stop if one needs a confirmation that
            // cannot be given.
            let repairs = match confirm_repairs(repairs, args.yes) {
                Err(_) if round > 0 => break,
                result => result?,
            };
            if repairs.is_empty() {
                break;
            }

            let result = repair(
                &location,
                &facts,
                &repairs,
                args.migrations,
                &print_progress,
            )
            .await;
            (facts, findings) = examine(&location).await;
            match result {
                Ok(left_out) => {
                    codes_from_repairs.extend(left_out.into_iter().map(|failure| failure.code))
                }
                Err(failure) => {
                    not_fixed = Some(failure.to_string());
                    break;
                }
            }
        }
    }

    // A problem is fixed if the last diagnosis no longer finds it.
    let remaining_codes: Vec<&Code> = findings.iter().map(|f| &f.code).collect();
    let mut fixed: Vec<Code> = initial_codes
        .into_iter()
        .chain(codes_from_repairs)
        .filter(|code| !remaining_codes.contains(&code))
        .collect();
    fixed.dedup();
    let report = Report {
        status: overall_status(&findings),
        conf: location.conf.clone(),
        prefix: facts.prefix.clone(),
        passed: list_passed_checks(&facts, &findings),
        fixed,
        not_fixed,
        findings,
    };
    printer.print_value(&report, report.status, || render_report(&report))?;
    fail_on_findings(&report.findings)
}

/// Finds Kong's files. The options override what kctl finds itself.
fn locate_kong(args: &DoctorArgs) -> KongLocation {
    let absolute = |path: &Option<PathBuf>| {
        path.clone()
            .map(|path| std::path::absolute(&path).unwrap_or(path))
    };
    let credentials = Credentials::new(
        args.admin_token_file.clone(),
        args.admin_cert_file.clone(),
        args.admin_key_file.clone(),
    );
    let defaults = KongLocation::detect(
        absolute(&args.conf),
        find_kong_executable(),
        credentials,
        KONG_COMMAND_TIMEOUT,
    );
    KongLocation {
        prefix: absolute(&args.prefix).or(defaults.prefix),
        nginx_conf: absolute(&args.nginx_conf).or(defaults.nginx_conf),
        bin: args.kong.clone().unwrap_or(defaults.bin),
        ..defaults
    }
}

async fn examine(location: &KongLocation) -> (Facts, Vec<Finding>) {
    let facts = gather(location, &print_progress).await;
    let findings = diagnose(&facts);
    (facts, findings)
}

/// Selects the findings that kctl can repair. Migrations run only with `--migrations`.
fn select_repairable(findings: &[Finding], migrations: bool) -> Vec<Finding> {
    findings
        .iter()
        .filter_map(|finding| match finding.repair.as_ref()? {
            // The option is the confirmation.
            Repair::Migrate if migrations => Some(Finding {
                asks: false,
                ..finding.clone()
            }),
            Repair::Migrate => None,
            _ => Some(finding.clone()),
        })
        .collect()
}

/// The first `kong` in PATH, or where packages put it.
fn find_kong_executable() -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let places = std::env::split_paths(&path)
        .map(|dir| dir.join("kong"))
        .chain(USUAL_KONG_PATHS.map(PathBuf::from));
    places
        .into_iter()
        .find(|path| path.is_file())
        .unwrap_or_else(|| USUAL_KONG_PATHS[0].into())
}

fn print_progress(what: &str) {
    // Ignore a closed standard error.
    let _ = writeln!(io::stderr(), "looking at {what}");
}

fn render_report(report: &Report) -> String {
    let mut out = show::render_findings(&report.findings);
    out += &prefix_lines("✔ ", &report.passed);
    out += &prefix_lines("✔ fixed ", &report.fixed);
    out += &prefix_lines("× not fixed: ", &report.not_fixed);
    out
}
