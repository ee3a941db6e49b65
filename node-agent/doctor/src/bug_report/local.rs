//! The report on the Kong of this machine.

use kctl_kong::logs::access_log::{ChosenLog, NoLog};
use kctl_protocol::spec::{ConfigHome, Failure};

use super::{BugReport, Check, DoctorCause, DoctorVerdict, NodeReport, list_findings, require};
use crate::{DoctorFacts, DoctorFinding};

const NOT_TRIED: DoctorCause =
    DoctorCause::new("Not tried: an earlier check failed, or this Kong is too old.");

/// What the doctor tries only for a report.
#[derive(Clone, Copy, Debug)]
pub struct Abilities {
    pub(crate) home: Option<ConfigHome>,
    pub(crate) has_shell: bool,
    pub(crate) entities: DoctorVerdict,
    pub(crate) rehearsal: DoctorVerdict,
}

impl Abilities {
    pub(crate) fn untried(has_shell: bool) -> Self {
        Self {
            home: None,
            has_shell,
            entities: Err(NOT_TRIED),
            rehearsal: Err(NOT_TRIED),
        }
    }
}

impl BugReport {
    pub fn of_node(
        kernel_release: &str,
        facts: &DoctorFacts,
        abilities: &Abilities,
        findings: &[DoctorFinding],
    ) -> Self {
        let running = require(facts.is_running(), "Kong does not run.");
        let has_admin_api = require(
            facts.api.root.is_some(),
            "This Kong has none that kctl can use.",
        );
        let mut checks = vec![
            Check::new("kong version", judge(facts.version.as_ref())),
            Check::new("kong.conf", judge(facts.conf.as_ref())),
            Check::new("kong prepare", judge(facts.rendered.as_ref())),
            Check::new(
                "shell",
                require(abilities.has_shell, "There is no /bin/sh."),
            ),
            Check::new("running Kong", running),
            Check::new(
                "Admin API",
                running
                    .and(has_admin_api)
                    .and(judge(facts.api.root.as_ref())),
            ),
            Check::new("Status API", running.and(judge_status_api(facts))),
            Check::new("reading routes and configurations", abilities.entities),
            Check::new("preflight", judge_preflight(facts)),
            Check::new("rehearsal", abilities.rehearsal),
        ];
        checks.extend(list_traffic_checks(facts));

        let version = facts
            .version
            .clone()
            .and_then(Result::ok)
            .unwrap_or_default();
        let node = NodeReport {
            mode: abilities.home.map(name_mode),
            ..NodeReport::new(&version, checks, list_findings(findings, None))
        };
        Self::new(kernel_release, vec![node])
    }
}

fn name_mode(home: ConfigHome) -> &'static str {
    match home {
        ConfigHome::Database => "database",
        ConfigHome::File => "declarative file",
        ConfigHome::Posted => "posted configuration",
        ConfigHome::DataPlane => "data plane",
    }
}

fn judge<T>(fact: Option<&Result<T, Failure>>) -> DoctorVerdict {
    fact.ok_or(NOT_TRIED)?.as_ref()?;
    Ok(())
}

fn judge_status_api(facts: &DoctorFacts) -> DoctorVerdict {
    match &facts.api.status_failure {
        Some(failure) => Err(failure.into()),
        None => require(
            facts.api.readiness.is_some(),
            "It is off, or does not answer.",
        ),
    }
}

fn judge_preflight(facts: &DoctorFacts) -> DoctorVerdict {
    if let Some(failure) = &facts.untested_reason {
        return Err(failure.into());
    }
    let failures = facts.load_failures.as_ref().ok_or(NOT_TRIED)?;
    failures
        .first()
        .map_or(Ok(()), |first| Err(DoctorCause::from(&first.failure)))
}

fn list_traffic_checks(facts: &DoctorFacts) -> Vec<Check> {
    let log = find_readable_log(facts);
    let mut checks = vec![Check::new("statuses of traffic", log.map(|_| ()))];
    if let Ok(ChosenLog { fields, .. }) = log {
        for (name, is_logged) in [
            ("paths of traffic", fields.path),
            ("hosts of traffic", fields.host),
            ("times of traffic", fields.request_time),
        ] {
            checks.push(Check::new(
                name,
                require(is_logged, "The access log lacks them."),
            ));
        }
    }
    checks
}

fn find_readable_log(facts: &DoctorFacts) -> Result<&ChosenLog, DoctorCause> {
    let chosen = &facts.access_log.as_ref().ok_or(NOT_TRIED)?.chosen;
    let log = chosen.as_ref().map_err(explain_log)?;
    log.format_problem
        .as_ref()
        .map_or(Ok(log), |problem| Err(explain_log(problem)))
}

/// The messages of [`NoLog`] quote settings.
fn explain_log(problem: &NoLog) -> DoctorCause {
    DoctorCause::new(match problem {
        NoLog::NoProxy => "The node has no HTTP proxy.",
        NoLog::Off { .. } => "The access log is off.",
        NoLog::Syslog => "The access log goes to syslog.",
        NoLog::VariablePath(_) => "The path of the access log has a variable.",
        NoLog::Compressed(_) => "The access log is compressed.",
        NoLog::Unreadable(_) => "The access log is no readable file.",
        NoLog::UnknownFormat(_) => "kctl cannot read the format of the access log.",
        NoLog::NoStatus(_) => "The access log has no $status.",
    })
}
