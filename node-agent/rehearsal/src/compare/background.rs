//! Finds a new uncaught error outside of requests: in `init_worker`, `configure` or their timers.

use super::evidence;
use super::findings::{Change, Findings};
use super::upgrade::Upgrade;
use crate::run::{Call, Run};

pub(super) fn compare(upgrade: &Upgrade<'_>, findings: &mut Findings) {
    let Some(call) = find_error(upgrade.new, upgrade.plugin) else {
        return;
    };
    let former_throws_too = upgrade
        .all_former_runs
        .iter()
        .any(|run| find_error(run, upgrade.plugin).is_some());
    if former_throws_too {
        return;
    }
    let assumptions = evidence::derive_from_background(upgrade.new, upgrade.plugin);
    let change = Change::for_background_error(call, assumptions);
    findings.add("outside of requests".into(), change);
}

fn find_error<'a>(run: &'a Run, plugin: &str) -> Option<&'a Call> {
    run.background
        .iter()
        .find(|call| call.plugin == plugin && call.error.is_some())
}
