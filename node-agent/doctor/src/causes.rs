//! Links the doctor's findings to their causes, so that the user reads the root cause first.
//!
//! 1. Sort the findings in the order in which Kong itself would hit the problems.
//! 2. Link each finding to the first earlier one that explains it. A warning that causes an error
//!    becomes an error.
//! 3. Drop the repairs that the repair of their cause makes needless, or that cannot succeed yet.
//!
//! A finding's `subject` is the plugin, key or file that it is about, and `follows` is the code of
//! its cause. Its `fix` is advice for the user, and its `repair` is what `kctl doctor --fix` does.
#![deny(clippy::disallowed_methods)]

mod groups;
mod links;
mod repairs;
mod rules;

use std::collections::BTreeSet;

use kctl_protocol::codes::Code;

use super::{DoctorFinding, Severity};
use groups::{CONF_FILE, EXECUTABLE, PREFIX};
pub use groups::{CONF_LINES, DATABASE};
use links::explains;
use repairs::{drop_blocked_repairs, drop_needless_repairs};

/// Codes in the order in which Kong itself would hit the problems: executable, disk, configuration
/// file, environment, database, plugin files, loading them, plugins in use, processes, their
/// answers.
const ORDER: &[&[Code]] = &[
    EXECUTABLE,
    PREFIX,
    CONF_FILE,
    &[Code::WRONG_CONF],
    CONF_LINES,
    &[Code::CONF_VALUE_CUT],
    &[Code::ENV_OVERRIDES_CONF],
    &[Code::LUA_PATH_MISWRITTEN, Code::PLUGIN_SERVER_MISSING],
    &[Code::NGINX_DIRECTIVE_INVALID, Code::CONF_REFUSED],
    &[Code::KONG_ENV_OWNER],
    DATABASE,
    &[Code::ORPHAN_WORKERS],
    &[
        Code::FILES_UNREADABLE,
        Code::LINK_DANGLING,
        Code::FILES_CHANGED,
        Code::FILES_SHADOWED,
    ],
    &[Code::OLD_STYLE_PLUGIN],
    &[Code::LUA_PATH_LEAKED],
    &[
        Code::FILE_IS_FOLDER,
        Code::PLUGIN_ELSEWHERE,
        Code::PLUGIN_MISNAMED,
    ],
    &[
        Code::NO_HANDLER,
        Code::NO_SCHEMA,
        Code::MISSING_DEPENDENCY,
        Code::PLUGIN_SYNTAX_ERROR,
        Code::BAD_SCHEMA,
        Code::BAD_PRIORITY,
    ],
    &[
        Code::BAD_VERSION,
        Code::PREFLIGHT_FAILED,
        Code::INIT_WORKER_FAILED,
    ],
    &[Code::MIGRATIONS_PENDING],
    &[Code::IN_USE_NOT_ENABLED],
    &[Code::DECLARATIVE_CONFIG_INVALID],
    &[Code::ADMIN_API_BROKEN],
    &[Code::CONF_NOT_PREPARED, Code::PREPARED_NOT_RELOADED],
    &[Code::KONG_STOPPED],
    &[Code::STALE_PID_FILE, Code::NOT_PREPARED],
    &[Code::RELOAD_NOT_TAKEN],
    &[Code::STALE_ITERATOR],
    &[Code::PLUGIN_SERVER_DOWN],
    &[Code::PLUGIN_THROWS],
    &[Code::KONG_DOWN],
    &[
        Code::ADMIN_API_UNREACHABLE,
        Code::ADMIN_API_REFUSED,
        Code::ADMIN_API_UNTRUSTED,
        Code::ADMIN_API_BAD_ANSWER,
        Code::NOT_READY,
    ],
    &[Code::RESTART_WOULD_FAIL],
    &[Code::LUA_PATH_RELATIVE],
];

/// The position of `code` in [`ORDER`]. Other codes come last.
fn position(code: &Code) -> usize {
    ORDER
        .iter()
        .position(|codes| codes.contains(code))
        .unwrap_or(ORDER.len())
}

/// Drops duplicates, and does the three steps above. The result has errors before warnings. Within
/// each, root causes come before consequences, and then [`ORDER`] decides.
pub fn link_and_sort(mut findings: Vec<DoctorFinding>) -> Vec<DoctorFinding> {
    findings.sort_by_key(|finding| (position(&finding.code), finding.subject.clone()));

    // Several checks may have found the same problem. Keep the first finding.
    let mut problems = BTreeSet::new();
    findings.retain(|finding| {
        problems.insert((
            finding.code.clone(),
            finding.subject.clone(),
            finding.node.clone(),
        ))
    });

    link_to_causes(&mut findings);
    drop_needless_repairs(&mut findings);
    drop_blocked_repairs(&mut findings);
    // The sort is stable, so Kong's order stays within each group.
    findings.sort_by_key(|finding| (finding.severity, finding.follows.is_some()));
    findings
}

/// Links each finding to the first earlier one that explains it. The cause of an error becomes an
/// error too.
fn link_to_causes(findings: &mut [DoctorFinding]) {
    // Go backwards, so that the severity travels along a whole chain of causes.
    for effect in (0..findings.len()).rev() {
        // Only an earlier finding can be a cause, so there are no cycles.
        let Some(cause) = (0..effect).find(|cause| explains(&findings[*cause], &findings[effect]))
        else {
            continue;
        };
        findings[effect].follows = Some(findings[cause].code.clone());
        if CONF_LINES.contains(&findings[cause].code) && findings[effect].code == Code::NO_HANDLER {
            // Installing the names that Kong reads from a malformed line does not help.
            findings[effect].fix = findings[cause].fix.clone();
        }
        if findings[effect].severity == Severity::Error {
            findings[cause].severity = Severity::Error;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Repair;

    fn codes(findings: Vec<DoctorFinding>) -> Vec<Code> {
        link_and_sort(findings)
            .into_iter()
            .map(|finding| finding.code)
            .collect()
    }

    #[test]
    fn the_order_names_each_code_once() {
        let all: Vec<&Code> = ORDER.iter().copied().flatten().collect();
        let unique: std::collections::BTreeSet<_> = all.iter().collect();
        assert_eq!(unique.len(), all.len());
    }

    #[test]
    fn misspelt_key_causes_the_errors_of_its_plugins() {
        let typo = DoctorFinding::warning(Code::CONF_KEY_UNKNOWN, "ignored")
            .about("plugin")
            .detail("`plugin = bundled,foo`");
        let used = DoctorFinding::error(Code::IN_USE_NOT_ENABLED, "foo is in use").about("foo");
        let fails = DoctorFinding::error(Code::RESTART_WOULD_FAIL, "would not");
        let findings = link_and_sort(vec![fails, used, typo]);
        let seen: Vec<_> = findings
            .iter()
            .map(|finding| {
                (
                    finding.code.clone(),
                    finding.severity,
                    finding.follows.clone(),
                )
            })
            .collect();
        assert_eq!(
            seen,
            [
                (Code::CONF_KEY_UNKNOWN, Severity::Error, None),
                (
                    Code::IN_USE_NOT_ENABLED,
                    Severity::Error,
                    Some(Code::CONF_KEY_UNKNOWN)
                ),
                (
                    Code::RESTART_WOULD_FAIL,
                    Severity::Error,
                    Some(Code::CONF_KEY_UNKNOWN)
                ),
            ]
        );
    }

    #[test]
    fn misspelt_key_without_consequences_comes_last() {
        let typo = DoctorFinding::warning(Code::CONF_KEY_UNKNOWN, "ignored").about("log_levl");
        let syntax =
            DoctorFinding::error(Code::PLUGIN_SYNTAX_ERROR, "does not compile").about("foo");
        assert_eq!(
            codes(vec![typo, syntax]),
            [Code::PLUGIN_SYNTAX_ERROR, Code::CONF_KEY_UNKNOWN]
        );
    }

    #[test]
    fn unreadable_files_are_repaired_without_delisting_the_plugin() {
        let unreadable = DoctorFinding::error(Code::FILES_UNREADABLE, "")
            .about("foo")
            .repair(Repair::MakeReadable(Vec::new()));
        let drop = Repair::EditPlugins {
            add: Vec::new(),
            remove: vec!["foo".into()],
        };
        let missing = DoctorFinding::error(Code::NO_HANDLER, "")
            .about("foo")
            .repair(drop);
        let findings = link_and_sort(vec![missing, unreadable]);
        assert_eq!(findings[0].code, Code::FILES_UNREADABLE);
        assert_eq!(findings[1].follows, Some(Code::FILES_UNREADABLE));
        assert_eq!(findings[1].repair, None);
    }

    #[test]
    fn pending_migrations_block_loading() {
        let pending =
            DoctorFinding::error(Code::MIGRATIONS_PENDING, "").repair_with_consent(Repair::Migrate);
        let edited = DoctorFinding::warning(Code::CONF_NOT_PREPARED, "").repair(Repair::LoadConf);
        let findings = link_and_sort(vec![edited, pending]);
        assert_eq!(
            findings
                .iter()
                .map(|finding| finding.can_fix)
                .collect::<Vec<_>>(),
            [true, false]
        );
    }

    #[test]
    fn no_repair_is_offered_while_a_plugin_cannot_load() {
        let broken = DoctorFinding::error(Code::PLUGIN_SYNTAX_ERROR, "").about("foo");
        let reload = DoctorFinding::error(Code::RELOAD_NOT_TAKEN, "").repair(Repair::LoadConf);
        assert!(
            link_and_sort(vec![broken, reload])
                .iter()
                .all(|finding| !finding.can_fix)
        );
    }
}
