//! Checks Kong's processes: a master that is down or suspended, a stale pid file, and workers that
//! outlive their master or a reload.
//!
//! In a finding, `fix` is the advice for the user, and `repair` is what `kctl doctor --fix` does.

use kctl_protocol::codes::Code;
use kctl_protocol::plural;

use crate::facts::{MasterState, Processes, StalePidFile};
use crate::{DoctorFacts, DoctorFinding, Repair};

/// Old workers are normal for this long after a reload.
const TURNOVER_SECONDS: u64 = 10;

pub fn check(facts: &DoctorFacts) -> Vec<DoctorFinding> {
    let findings = [
        check_master(facts),
        check_pid_file(&facts.processes),
        check_orphans(facts),
        check_old_workers(&facts.processes),
    ];
    findings.into_iter().flatten().collect()
}

fn check_master(facts: &DoctorFacts) -> Option<DoctorFinding> {
    let master = facts.processes.master;
    match facts.processes.state {
        MasterState::Running => None,
        MasterState::Suspended => Some(
            DoctorFinding::error(
                Code::KONG_STOPPED,
                format!("Kong's master (process {master}) is suspended"),
            )
            .detail("it was sent SIGSTOP, or a debugger is attached")
            .fix(format!("kill -CONT {master}"))
            .repair_with_consent(Repair::Resume(master)),
        ),
        MasterState::Down => Some(report_down(facts)),
    }
}

fn check_pid_file(processes: &Processes) -> Option<DoctorFinding> {
    let StalePidFile {
        path,
        pid,
        other_process,
    } = processes.stale_pid.as_ref()?;
    let file = path.display();
    let finding = match other_process {
        None => DoctorFinding::warning(
            Code::STALE_PID_FILE,
            format!("{file} names process {pid}, which does not exist"),
        ),
        Some(other) => {
            let message = format!("{file} names process {pid}, which is {other}, not Kong");
            let detail = "because of it, `kong start` reports that Kong is already running, and \
                 `kong health` that it is healthy";
            DoctorFinding::error(Code::STALE_PID_FILE, message).detail(detail)
        }
    };
    Some(
        finding
            .fix(format!("rm {file}"))
            .repair(Repair::RemoveFile(path.clone())),
    )
}

fn check_orphans(facts: &DoctorFacts) -> Option<DoctorFinding> {
    let orphans = &facts.processes.orphans;
    if orphans.is_empty() {
        return None;
    }
    let prefix = facts.prefix.display();
    let pids = orphans
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(" ");
    let message = format!("workers of {prefix} still run without their master: {pids}");
    Some(
        DoctorFinding::error(Code::ORPHAN_WORKERS, message)
            .detail("they hold the ports, so a new Kong cannot start")
            .fix(format!("kill {pids}"))
            .repair_with_consent(Repair::Terminate(orphans.clone())),
    )
}

fn check_old_workers(processes: &Processes) -> Option<DoctorFinding> {
    let has_just_reloaded = processes.youngest_worker_age < TURNOVER_SECONDS;
    if has_just_reloaded {
        return None;
    }
    let oldest = processes.draining_ages.iter().max()?;
    let count = processes.draining_ages.len();
    let workers = plural::count(count, "worker");
    let serve = plural::verb(count, "serve");
    let message = format!(
        "{workers} of an earlier configuration still {serve} requests, the oldest for {oldest} s"
    );
    Some(
        DoctorFinding::warning(Code::OLD_WORKERS, message)
            .detail("they run the old code, so do not delete files that it may still read")
            .fix("wait, or set a limit with nginx_main_worker_shutdown_timeout in kong.conf"),
    )
}

fn report_down(facts: &DoctorFacts) -> DoctorFinding {
    let finding = DoctorFinding::error(
        Code::KONG_DOWN,
        format!("no Kong runs in {}", facts.prefix.display()),
    );
    let finding = match facts.log.load_error() {
        Some(error) => finding.detail("the last error in its log:").says(error),
        None => finding,
    };
    finding.fix(format!(
        "start it with its supervisor, or: kong start {}",
        facts.flags()
    ))
}
