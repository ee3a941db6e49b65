//! `kctl doctor --local`: checks the Kong on this machine, without a control plane or an agent.

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::time::Duration;

use kctl_doctor::gather::{KongLocation, gather};
use kctl_doctor::repair::repair;
use kctl_doctor::{Facts, Finding, Repair, diagnose, passed};
use kctl_node_agent::gateway::Credentials;
use kctl_shared::codes::Code;
use serde::Serialize;

use super::{permitted, show, status, verdict};
use crate::cli::DoctorArgs;
use crate::fail::Outcome;
use crate::output::{Printer, prefix_lines};

/// Limit of repair rounds: one repair may reveal the next problem.
const ROUNDS: usize = 3;
/// Limit for one of Kong's commands. The slowest, a start with a port clash, takes a few seconds.
const LIMIT: Duration = Duration::from_secs(30);
const USUAL: [&str; 4] = [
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
    let absolute = |path: &Option<PathBuf>| {
        path.clone()
            .map(|path| std::path::absolute(&path).unwrap_or(path))
    };
    let credentials = Credentials::new(
        args.admin_token_file.clone(),
        args.admin_cert_file.clone(),
        args.admin_key_file.clone(),
    );
    let here = KongLocation::here(absolute(&args.conf), found(), credentials, LIMIT);
    let place = KongLocation {
        prefix: absolute(&args.prefix).or(here.prefix),
        nginx_conf: absolute(&args.nginx_conf).or(here.nginx_conf),
        bin: args.kong.clone().unwrap_or(here.bin),
        ..here
    };

    let (mut facts, mut findings) = look(&place).await;
    let before: Vec<Code> = findings.iter().map(|f| f.code.clone()).collect();
    let mut not_fixed = None;
    let mut on_the_way = Vec::new();

    if args.fix {
        for round in 0..ROUNDS {
            let chosen = chosen(&findings, args.migrations);
            // Later rounds repair newly found problems. Stop if one needs a confirmation that cannot be given.
            let chosen = match permitted(chosen, args.yes) {
                Err(_) if round > 0 => break,
                permitted => permitted?,
            };
            if chosen.is_empty() {
                break;
            }

            let done = repair(&place, &facts, &chosen, args.migrations, &tell).await;
            (facts, findings) = look(&place).await;
            match done {
                Ok(left_out) => on_the_way.extend(left_out.into_iter().map(|failure| failure.code)),
                Err(failure) => {
                    not_fixed = Some(failure.to_string());
                    break;
                }
            }
        }
    }

    let now: Vec<&Code> = findings.iter().map(|f| &f.code).collect();
    let mut fixed: Vec<Code> = before
        .into_iter()
        .chain(on_the_way)
        .filter(|code| !now.contains(&code))
        .collect();
    fixed.dedup();
    let report = Report {
        status: status(&findings),
        conf: place.conf.clone(),
        prefix: facts.prefix.clone(),
        passed: passed(&facts, &findings),
        fixed,
        not_fixed,
        findings,
    };
    printer.one(&report, report.status, || text(&report))?;
    verdict(&report.findings)
}

async fn look(place: &KongLocation) -> (Facts, Vec<Finding>) {
    let facts = gather(place, &tell).await;
    let findings = diagnose(&facts);
    (facts, findings)
}

fn chosen(findings: &[Finding], migrations: bool) -> Vec<Finding> {
    let wanted = |f: &&Finding| match &f.repair {
        None => false,
        Some(Repair::Migrate) => migrations,
        Some(_) => true,
    };
    let mut chosen: Vec<Finding> = findings.iter().filter(wanted).cloned().collect();
    // --migrations is the confirmation.
    chosen
        .iter_mut()
        .filter(|f| f.repair == Some(Repair::Migrate))
        .for_each(|f| f.asks = false);
    chosen
}

/// The first `kong` in PATH, or where packages put it.
fn found() -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let places = std::env::split_paths(&path)
        .map(|dir| dir.join("kong"))
        .chain(USUAL.map(PathBuf::from));
    places
        .into_iter()
        .find(|path| path.is_file())
        .unwrap_or_else(|| USUAL[0].into())
}

fn tell(what: &str) {
    // Ignore a closed standard error.
    let _ = writeln!(io::stderr(), "looking at {what}");
}

fn text(report: &Report) -> String {
    let mut out = show::findings(&report.findings);
    out += &prefix_lines("✔ ", &report.passed);
    out += &prefix_lines("✔ fixed ", &report.fixed);
    out += &prefix_lines("× not fixed: ", &report.not_fixed);
    out
}
