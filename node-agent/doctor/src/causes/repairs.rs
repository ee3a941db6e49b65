//! Drops the repairs that `kctl doctor --fix` should not attempt, once the findings are linked.
//!
//! In a finding, `follows` is the code of its cause, `can_fix` says that it has a repair, and
//! `asks` that the user must agree to it.

use kctl_protocol::codes::Code;

use super::groups::{CONF_FILE, DATABASE, EXECUTABLE, LOAD_ERRORS, PREFIX};
use crate::{DoctorFinding, Repair, Severity};

/// Drops the repairs of consequences whose cause has a repair. For example, it would be wrong to
/// remove a plugin because its files are unreadable.
pub(super) fn drop_needless_repairs(findings: &mut [DoctorFinding]) {
    let repairable_codes: Vec<Code> = findings
        .iter()
        .filter(|finding| finding.can_fix)
        .map(|finding| finding.code.clone())
        .collect();
    let codes_repaired_without_asking: Vec<Code> = findings
        .iter()
        .filter(|finding| finding.can_fix && !finding.asks)
        .map(|finding| finding.code.clone())
        .collect();

    for finding in findings.iter_mut() {
        let Some(cause) = &finding.follows else {
            continue;
        };
        if !repairable_codes.contains(cause) {
            continue;
        }
        // `Repair::LoadConf` edits nothing and only makes Kong load kong.conf, so it can stay.
        let does_more_than_load = finding
            .repair
            .as_ref()
            .is_some_and(|repair| *repair != Repair::LoadConf);
        if does_more_than_load {
            finding.drop_repair();
        } else if codes_repaired_without_asking.contains(cause) {
            // The cause's repair loads kong.conf anyway, so that needs no confirmation.
            finding.asks = false;
        }
    }
}

/// Drops the repairs that edit or reload kong.conf, if an error that `--fix` leaves would make Kong
/// reject that reload. Repairs of permissions and processes stay, because they help without it.
pub(super) fn drop_blocked_repairs(findings: &mut [DoctorFinding]) {
    let Some(blocker) = findings
        .iter()
        .find(|finding| blocks_repairs(finding))
        .map(|finding| finding.code.clone())
    else {
        return;
    };
    for finding in findings.iter_mut() {
        if matches!(
            finding.repair,
            Some(Repair::LoadConf | Repair::EditPlugins { .. } | Repair::EditLines(_))
        ) {
            finding.drop_repair();
            finding.details.push(format!(
                "--fix can repair this only after {blocker} is fixed"
            ));
        }
    }
}

/// Whether the finding is a root cause that `--fix` leaves, and that keeps Kong from loading.
fn blocks_repairs(finding: &DoctorFinding) -> bool {
    let is_root_cause = finding.severity == Severity::Error && finding.follows.is_none();
    // Migrations run only with `--migrations`, so `--fix` alone does not repair them.
    let remains_after_fix = !finding.can_fix || finding.repair == Some(Repair::Migrate);
    is_root_cause && remains_after_fix && prevents_loading(&finding.code)
}

/// Whether an error with this code keeps Kong from loading any list of plugins.
fn prevents_loading(code: &Code) -> bool {
    EXECUTABLE.contains(code)
        || PREFIX.contains(code)
        || CONF_FILE.contains(code)
        || DATABASE.contains(code)
        || LOAD_ERRORS.contains(code)
        || matches!(
            code,
            Code::NGINX_DIRECTIVE_INVALID
                | Code::CONF_REFUSED
                | Code::ENV_OVERRIDES_CONF
                | Code::KONG_ENV_OWNER
                | Code::MIGRATIONS_PENDING
                | Code::OLD_STYLE_PLUGIN
                | Code::LUA_PATH_LEAKED
                | Code::LUA_PATH_MISWRITTEN
                | Code::PLUGIN_SERVER_MISSING
                | Code::IN_USE_NOT_ENABLED
                | Code::DECLARATIVE_CONFIG_INVALID
        )
}
