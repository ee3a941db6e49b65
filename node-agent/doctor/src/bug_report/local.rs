//! Builds the bug report on the Kong of this machine: for each thing that kctl needs from Kong,
//! whether it works. The report may quote no setting, so every reason is a fixed sentence.

use kctl_kong::logs::access_log::{ChosenLog, NoLog};
use kctl_protocol::spec::ConfigHome;

use super::{BugReport, Check, DoctorCause, DoctorVerdict, NodeReport, list_findings, require};
use crate::facts::{DoctorFact, StartupTest};
use crate::{DoctorFacts, DoctorFinding};

const NOT_TRIED: DoctorCause =
    DoctorCause::new("Not tried: an earlier check failed, or this Kong is too old.");

/// The results of the slow checks that the doctor runs only for a bug report.
#[derive(Clone, Copy, Debug)]
pub struct Abilities {
    /// Where Kong keeps its configuration, such as a database.
    pub(crate) home: Option<ConfigHome>,
    pub(crate) has_shell: bool,
    /// Whether kctl can read Kong's routes and plugin configurations.
    pub(crate) entities: DoctorVerdict,
    /// Whether kctl can send a request through a temporary Kong, and observe its plugins.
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
            !matches!(facts.api.root, DoctorFact::NotTried),
            "This Kong has none that kctl can use.",
        );
        let mut checks = vec![
            Check::new("kong version", judge(&facts.version)),
            Check::new("kong.conf", judge(&facts.conf)),
            Check::new("kong prepare", judge(&facts.dry_run)),
            Check::new(
                "shell",
                require(abilities.has_shell, "There is no /bin/sh."),
            ),
            Check::new("running Kong", running),
            Check::new(
                "Admin API",
                running.and(has_admin_api).and(judge(&facts.api.root)),
            ),
            Check::new("Status API", running.and(judge_status_api(facts))),
            Check::new("reading routes and configurations", abilities.entities),
            Check::new("preflight", judge_preflight(&facts.startup_test)),
            Check::new("rehearsal", abilities.rehearsal),
        ];
        checks.extend(list_traffic_checks(facts));

        let version = facts.version.value().map_or("", String::as_str);
        let node = NodeReport {
            mode: abilities.home.map(name_mode),
            ..NodeReport::new(version, checks, list_findings(findings, None))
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

fn judge<T>(fact: &DoctorFact<T>) -> DoctorVerdict {
    match fact {
        DoctorFact::NotTried => Err(NOT_TRIED),
        DoctorFact::Known(_) => Ok(()),
        DoctorFact::Failed(failure) => Err(failure.into()),
    }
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

/// Preflight is the agent's test before a change: loading the plugins in a temporary Kong.
fn judge_preflight(test: &StartupTest) -> DoctorVerdict {
    if let Some(failure) = test.obstacle() {
        return Err(failure.into());
    }
    match test.failures().first() {
        Some(first) => Err(DoctorCause::from(&first.failure)),
        None if test.has_result() => Ok(()),
        None => Err(NOT_TRIED),
    }
}

/// Checks which fields of a request the access log records. The check of statuses needs no field,
/// because [`find_readable_log`] rejects a log without `$status`.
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

/// Gives a fixed sentence in place of the message of [`NoLog`], which may quote settings.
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
