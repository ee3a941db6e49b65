//! `kctl doctor --local`: checks the Kong on this machine, without a control plane or an agent.
//!
//! The crate `kctl-doctor` gathers facts, diagnoses them and repairs. With `--fix`, this command
//! alternates repairs and new diagnoses for a few rounds.

use std::collections::HashSet;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::time::Duration;

use kctl_client::CommandOutcome;
use kctl_client::output::{Printer, prefix_lines};
use kctl_doctor::bug_report::BugReport;
use kctl_doctor::gather::{KongLocation, gather, try_abilities};
use kctl_doctor::repair::repair;
use kctl_doctor::{
    DoctorFacts, DoctorFinding, DoctorNote, Repair, diagnose, list_notes, list_passed_checks,
};
use kctl_kong::admin_api::AdminCredentials;
use kctl_protocol::codes::Code;
use serde::Serialize;

use super::{confirm_repairs, fail_on_findings, overall_status, read_kernel_release, show};
use crate::cli::DoctorArgs;
use crate::commands::konnect;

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
    findings: Vec<DoctorFinding>,
    /// Checks that kctl cannot make here. They change neither `status` nor the exit code.
    notes: Vec<DoctorNote>,
    /// What was checked and is fine.
    passed: Vec<String>,
    /// Codes of the problems that `--fix` solved.
    fixed: Vec<Code>,
    /// Why `--fix` stopped.
    not_fixed: Option<String>,
}

/// What one examination of Kong has found.
struct Diagnosis {
    facts: DoctorFacts,
    findings: Vec<DoctorFinding>,
}

/// What happened during `--fix`, besides the change in the diagnosis.
#[derive(Default)]
struct RepairOutcome {
    /// A repair may add a plugin to Kong's list, see it fail, and take it out again. These are the
    /// codes of such failures. They count as fixed too.
    dropped_plugin_codes: Vec<Code>,
    /// The error of the repair that ended the rounds.
    failure: Option<String>,
}

pub(crate) async fn run(printer: &Printer, args: &DoctorArgs) -> CommandOutcome {
    let location = locate_kong(args);

    let mut diagnosis = examine(&location).await;
    if args.report {
        let Diagnosis { facts, findings } = &diagnosis;
        let abilities = Box::pin(try_abilities(&location, facts, &print_progress)).await;
        let report = BugReport::of_node(&read_kernel_release(), facts, &abilities, findings);
        return printer.print_value(&report, "report", || report.to_string());
    }
    let initial_codes: Vec<Code> = diagnosis.findings.iter().map(|f| f.code.clone()).collect();
    let repairs = if args.fix {
        repair_in_rounds(&location, args, &mut diagnosis).await?
    } else {
        RepairOutcome::default()
    };
    let Diagnosis {
        facts,
        mut findings,
    } = diagnosis;
    let mut passed = list_passed_checks(&facts, &findings);
    let schemas = konnect::doctor::compare_local(&facts).await;
    findings.extend(schemas.findings);
    passed.extend(schemas.passed);

    // A problem is fixed if the last diagnosis no longer finds it.
    let remaining_codes: Vec<&Code> = findings.iter().map(|f| &f.code).collect();
    let mut fixed: Vec<Code> = initial_codes
        .into_iter()
        .chain(repairs.dropped_plugin_codes)
        .filter(|code| !remaining_codes.contains(&code))
        .collect();
    // Remove duplicates, and keep the order.
    let mut seen = HashSet::new();
    fixed.retain(|code| seen.insert(code.clone()));
    let report = Report {
        status: overall_status(&findings),
        conf: location.conf.clone(),
        prefix: facts.prefix.clone(),
        notes: list_notes(&facts),
        passed,
        fixed,
        not_fixed: repairs.failure,
        findings,
    };
    printer.print_value(&report, report.status, || render_report(&report))?;
    fail_on_findings(&report.findings)
}

/// Repairs the findings, and replaces `diagnosis` with a new one after each round.
async fn repair_in_rounds(
    location: &KongLocation,
    args: &DoctorArgs,
    diagnosis: &mut Diagnosis,
) -> CommandOutcome<RepairOutcome> {
    let mut outcome = RepairOutcome::default();
    for round in 0..MAX_REPAIR_ROUNDS {
        let repairable = select_repairable(&diagnosis.findings, args.migrations);
        let repairs = match confirm_repairs(repairable, args.yes) {
            Ok(repairs) => repairs,
            Err(error) if round == 0 => return Err(error),
            // kctl could not ask for consent. Stop without an error, so that the command still
            // reports the repairs of earlier rounds.
            Err(_) => break,
        };
        if repairs.is_empty() {
            break;
        }

        let result = repair(
            location,
            &diagnosis.facts,
            &repairs,
            args.migrations,
            &print_progress,
        )
        .await;
        *diagnosis = examine(location).await;
        match result {
            Ok(plugin_failures) => {
                let codes = plugin_failures.into_iter().map(|failure| failure.code);
                outcome.dropped_plugin_codes.extend(codes);
            }
            Err(failure) => {
                outcome.failure = Some(failure.to_string());
                break;
            }
        }
    }
    Ok(outcome)
}

/// Finds Kong's files. The options override what kctl finds itself.
fn locate_kong(args: &DoctorArgs) -> KongLocation {
    let absolute = |path: &Option<PathBuf>| {
        path.clone()
            .map(|path| std::path::absolute(&path).unwrap_or(path))
    };
    let credentials = AdminCredentials::new(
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

async fn examine(location: &KongLocation) -> Diagnosis {
    let facts = gather(location, &print_progress).await;
    let findings = diagnose(&facts);
    Diagnosis { facts, findings }
}

/// Selects the findings that kctl can repair. Migrations run only with `--migrations`.
fn select_repairable(findings: &[DoctorFinding], migrations: bool) -> Vec<DoctorFinding> {
    let mut repairable = Vec::new();
    for finding in findings {
        match &finding.repair {
            // With `--migrations` the user has consented, so kctl does not ask again.
            Some(Repair::Migrate) if migrations => repairable.push(DoctorFinding {
                asks: false,
                ..finding.clone()
            }),
            Some(Repair::Migrate) | None => {}
            Some(_) => repairable.push(finding.clone()),
        }
    }
    repairable
}

/// The first `kong` in PATH, or where packages put it.
fn find_kong_executable() -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut places = std::env::split_paths(&path)
        .map(|dir| dir.join("kong"))
        .chain(USUAL_KONG_PATHS.map(PathBuf::from));
    places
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
    out += &show::render_notes(&report.notes);
    out += &prefix_lines("✔ fixed ", &report.fixed);
    out += &prefix_lines("× not fixed: ", &report.not_fixed);
    out
}
