//! Checks Kong's executable, the disk and the prefix.

use kctl_conf_editor::dialect::ReloadMethod;
use kctl_shared::codes::Code;

use crate::{Facts, Finding, Repair};

pub fn check(facts: &Facts) -> Vec<Finding> {
    let mut found = Vec::new();
    if let Some(Err(failure)) = &facts.version {
        let fix = match failure.code {
            Code::KONG_NOT_FOUND => {
                "pass the path of Kong's executable: --kong /usr/local/bin/kong"
            }
            Code::KONG_VERSION_UNSUPPORTED => "upgrade Kong; `kctl conf` still edits its file",
            Code::KONG_VERSION_UNKNOWN => {
                "pass the path of Kong's own executable with --kong, or upgrade kctl"
            }
            _ => "run it by hand to see the error: kong version",
        };
        let hint = if facts.is_of_no_known_kind() {
            "all other checks were skipped, because they depend on Kong's version"
        } else {
            "without it, kctl could not test whether the plugins load"
        };
        found.push(Finding::of(failure).detail(hint).fix(fix));
    }

    if let Some(full) = &facts.disk_full {
        found.push(
            Finding::error(Code::DISK_FULL, full).fix(format!("df -h {}", facts.prefix.display())),
        );
    }
    if let Some(closed) = &facts.prefix_closed {
        let prefix = facts.prefix.display();
        found.push(Finding::error(Code::PREFIX_NOT_WRITABLE, closed).fix(format!(
            "chown {prefix} to the user that Kong runs as, or remount its file system read-write"
        )));
    }

    match &facts.prepared {
        Some(Err(failure)) if failure.code == Code::PREFIX_UNREADABLE => {
            found.push(Finding::of(failure).fix("run this as root or as Kong's user"));
        }
        Some(Err(failure)) if facts.conf().is_some() => {
            let verb = if facts.dialect.takes == ReloadMethod::Restart { "start" } else { "prepare" };
            let fix = format!(
                "pass the prefix that Kong runs with (--prefix DIR), or: kong {verb} {}",
                facts.flags()
            );
            found.push(Finding::warning(failure.code.clone(), &failure.message).fix(fix));
        }
        Some(Ok(prepared)) if !prepared.readable => found.push(
            Finding::error(
                Code::KONG_ENV_OWNER,
                format!(
                    "{} belongs to user {}, so Kong's master, which runs as user {}, cannot read it",
                    facts.prefix.join(".kong_env").display(),
                    prepared.owner,
                    facts.processes.user
                ),
            )
            .detail("Kong will reject the next reload")
            .fix(format!("chown -R {} {}", facts.processes.user, facts.prefix.display()))
            .repair(Repair::Owner { path: facts.prefix.clone(), user: facts.processes.user }),
        ),
        _ => {}
    }
    found
}
