//! Checks Kong's processes.

use kctl_shared::codes::Code;
use kctl_shared::plural;

use crate::facts::State;
use crate::{Facts, Finding, Repair};

/// Old workers are normal for this long after a reload.
const TURNOVER_SECONDS: u64 = 10;

pub fn check(facts: &Facts) -> Vec<Finding> {
    let mut found = Vec::new();
    let processes = &facts.processes;
    let prefix = facts.prefix.display();
    match processes.state {
        State::Running => {}
        State::Held => found.push(
            Finding::error(
                Code::KONG_STOPPED,
                format!("Kong's master (process {}) is suspended", processes.master),
            )
            .detail("it was sent SIGSTOP, or a debugger is attached")
            .fix(format!("kill -CONT {}", processes.master))
            .repair_if_allowed(Repair::Continue(processes.master)),
        ),
        State::Down => found.push(down(facts)),
    }

    if let Some((file, pid, other)) = &processes.stale_pid {
        let finding = match other {
            None => Finding::warning(
                Code::STALE_PID_FILE,
                format!("{} names process {pid}, which does not exist", file.display()),
            ),
            Some(other) => Finding::error(
                Code::STALE_PID_FILE,
                format!("{} names process {pid}, which is {other}, not Kong", file.display()),
            )
            .detail("because of it, `kong start` reports that Kong is already running, and `kong health` that it is healthy"),
        };
        found.push(
            finding
                .fix(format!("rm {}", file.display()))
                .repair(Repair::RemoveFile(file.clone())),
        );
    }

    if !processes.orphans.is_empty() {
        let pids = processes
            .orphans
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(" ");
        found.push(
            Finding::error(
                Code::ORPHAN_WORKERS,
                format!("workers of {prefix} still run without their master: {pids}"),
            )
            .detail("they hold the ports, so a new Kong cannot start")
            .fix(format!("kill {pids}"))
            .repair_if_allowed(Repair::End(processes.orphans.clone())),
        );
    }

    let lingering = processes.youngest >= TURNOVER_SECONDS;
    if let Some(oldest) = processes
        .draining
        .iter()
        .map(|(_, age)| *age)
        .max()
        .filter(|_| lingering)
    {
        let count = processes.draining.len();
        let workers = plural::count(count, "worker");
        let serve = plural::verb(count, "serve");
        let message = format!(
            "{workers} of an earlier configuration still {serve} requests, the oldest for {oldest} s"
        );
        found.push(
            Finding::warning(Code::OLD_WORKERS, message)
                .detail("they run the old code, so do not delete files that it may still read")
                .fix("wait, or set a limit with nginx_main_worker_shutdown_timeout in kong.conf"),
        );
    }
    found
}

fn down(facts: &Facts) -> Finding {
    let finding = Finding::error(
        Code::KONG_DOWN,
        format!("no Kong runs in {}", facts.prefix.display()),
    );
    let finding = match facts.log.refused.as_ref().or(facts.log.emergency.as_ref()) {
        Some(words) => finding.detail("the last error in its log:").says(words),
        None => finding,
    };
    finding.fix(format!(
        "start it with its supervisor, or: kong start {}",
        facts.flags()
    ))
}
