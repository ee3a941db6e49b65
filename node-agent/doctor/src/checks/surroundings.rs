//! Checks what Kong needs before any plugin matters: its executable, disk space, and its prefix.
//!
//! In a finding, `fix` is the advice for the user, and `repair` is what `kctl doctor --fix` does.

use kctl_conf_editor::dialect::ReloadMethod;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use crate::facts::DoctorFact;
use crate::{DoctorFacts, DoctorFinding, Repair};

pub fn check(facts: &DoctorFacts) -> Vec<DoctorFinding> {
    let findings = [
        check_executable(facts),
        check_disk(facts),
        check_prefix_is_writable(facts),
        check_prepared_conf(facts),
    ];
    findings.into_iter().flatten().collect()
}

fn check_executable(facts: &DoctorFacts) -> Option<DoctorFinding> {
    let failure = facts.version.failure()?;
    let fix = match failure.code {
        Code::KONG_NOT_FOUND => "pass the path of Kong's executable: --kong /usr/local/bin/kong",
        Code::KONG_VERSION_UNSUPPORTED => "upgrade Kong; `kctl conf` still edits its file",
        Code::KONG_VERSION_UNKNOWN => {
            "pass the path of Kong's own executable with --kong, or upgrade kctl"
        }
        _ => "run it by hand to see the error: kong version",
    };
    let hint = if facts.has_unsupported_version() {
        "all other checks were skipped, because they depend on Kong's version"
    } else {
        "without it, kctl could not test whether the plugins load"
    };
    Some(DoctorFinding::of(failure).detail(hint).fix(fix))
}

fn check_disk(facts: &DoctorFacts) -> Option<DoctorFinding> {
    let shortage = facts.disk_shortage.as_ref()?;
    let finding = match shortage.code {
        // Little room is only a warning. A full disk is an error.
        Code::DISK_LOW => DoctorFinding::warning(Code::DISK_LOW, &shortage.message),
        _ => DoctorFinding::of(shortage),
    };
    Some(finding.fix(format!("df -h {}", facts.prefix.display())))
}

fn check_prefix_is_writable(facts: &DoctorFacts) -> Option<DoctorFinding> {
    let message = facts.prefix_not_writable.as_ref()?;
    let prefix = facts.prefix.display();
    let fix = format!(
        "chown {prefix} to the user that Kong runs as, or remount its file system read-write"
    );
    Some(DoctorFinding::error(Code::PREFIX_NOT_WRITABLE, message).fix(fix))
}

/// Checks that the prefix has the `.kong_env` of a `kong prepare`, and that Kong can read it.
fn check_prepared_conf(facts: &DoctorFacts) -> Option<DoctorFinding> {
    match &facts.prepared {
        DoctorFact::Failed(failure) if failure.code == Code::PREFIX_UNREADABLE => {
            Some(DoctorFinding::of(failure).fix("run this as root or as Kong's user"))
        }
        // The advice to prepare the prefix needs a readable kong.conf.
        DoctorFact::Failed(failure) if facts.conf().is_some() => {
            Some(report_unprepared_prefix(facts, failure))
        }
        DoctorFact::Known(prepared) if !prepared.is_readable_by_master => {
            Some(report_wrong_owner(facts, prepared.owner))
        }
        _ => None,
    }
}

/// Reports a `.kong_env` that is missing or unusable.
fn report_unprepared_prefix(facts: &DoctorFacts, failure: &Failure) -> DoctorFinding {
    let verb = match facts.dialect.reload_method {
        ReloadMethod::Reload => "prepare",
        // Old versions of Kong, which restart for every change, have no `kong prepare`.
        ReloadMethod::Restart => "start",
    };
    let fix = format!(
        "pass the prefix that Kong runs with (--prefix DIR), or: kong {verb} {}",
        facts.flags()
    );
    DoctorFinding::warning(failure.code.clone(), &failure.message).fix(fix)
}

/// Reports a `.kong_env` that belongs to `owner`, so that Kong's master cannot read it.
fn report_wrong_owner(facts: &DoctorFacts, owner: u32) -> DoctorFinding {
    let user = facts.processes.user;
    let message = format!(
        "{} belongs to user {owner}, so Kong's master, which runs as user {user}, cannot read it",
        facts.prefix.join(".kong_env").display()
    );
    DoctorFinding::error(Code::KONG_ENV_OWNER, message)
        .detail("Kong will reject the next reload")
        .fix(format!("chown -R {user} {}", facts.prefix.display()))
        .repair(Repair::ChangeOwner {
            path: facts.prefix.clone(),
            user,
        })
}
