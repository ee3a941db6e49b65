//! Finds what is wrong with a Kong node and how to fix it, root causes first. Needs no control
//! plane and no agent.
//!
//! ```text
//! gather ──▶ DoctorFacts ──▶ diagnose ──▶ findings ──▶ repair
//! ```
//!
//! [`gather`] reads files, processes and APIs, and runs temporary Kongs. [`diagnose`] is pure.
//! `checks/` has one file for each family of checks. [`causes`] links consequences to their cause.
//! [`discovery`] uses the same facts to find the Kong of a machine that is being set up.
//!
//! May use: `kctl-protocol`, `kctl-package`, `kctl-conf-editor`, `kctl-host`, `kctl-reconcile`,
//! `kctl-kong`, `kctl-kong-adapter`, `kctl-node-agent`, `kctl-rehearsal`, `kctl-router`.

pub mod bug_report;
pub mod causes;
mod checks;
pub mod discovery;
pub mod facts;
mod finding;
pub mod gather;
mod lines;
mod log;
mod notes;
mod origin;
mod passed;
pub mod repair;
mod spelling;

use kctl_conf_editor::dialect::ReloadMethod;

use facts::ConfSource;
pub use facts::DoctorFacts;
pub use finding::{DoctorFinding, LineEdit, Repair, Severity};
pub use notes::{DoctorNote, list_notes};
pub use passed::list_passed_checks;

/// Finds everything that is wrong: root causes first, their consequences later.
pub fn diagnose(facts: &DoctorFacts) -> Vec<DoctorFinding> {
    let mut findings = causes::link_and_sort(checks::all(facts));
    for finding in &mut findings {
        restrict_repair(facts, finding);
    }
    findings
}

/// Drops a repair that cannot work on this node, and asks before one that would restart Kong.
fn restrict_repair(facts: &DoctorFacts, finding: &mut DoctorFinding) {
    let Some(repair) = &finding.repair else {
        return;
    };
    // An old Kong cannot reload, so it loads kong.conf only by a restart.
    let must_restart = facts.dialect.reload_method == ReloadMethod::Restart && facts.is_running();
    if repair.needs_file() && facts.conf_source != ConfSource::File {
        // Some settings come from variables, which editing kong.conf cannot change.
        finding.drop_repair();
    } else if repair.loads() && must_restart {
        finding.asks = true;
        finding.details.push(
            "this Kong applies the change only by a restart, which drops requests in progress"
                .into(),
        );
    }
}
