//! Links the doctor's findings to their causes, so that the user reads the root cause first.
//!
//! 1. Sort the findings by *layer*: the order in which Kong itself would hit the problems.
//! 2. Link each finding to the first earlier one that explains it. A warning that causes an error
//!    becomes an error.
//! 3. Drop the repairs that the repair of their cause makes needless, or that cannot succeed yet.
#![deny(clippy::disallowed_methods)]

use std::collections::BTreeSet;

use kctl_shared::codes::Code;

use super::{Finding, LUA_READ_ERROR, Repair, Severity};

/// Codes in the order in which Kong itself would hit the problems: executable, configuration file,
/// environment, disk, database, plugins in use, plugin files, loading them, processes, their
/// answers.
const LAYERS: &[&[Code]] = &[
    EXECUTABLE,
    &[
        Code::DISK_FULL,
        Code::PREFIX_NOT_WRITABLE,
        Code::PREFIX_UNREADABLE,
    ],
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

/// Kong's executable is unusable.
const EXECUTABLE: &[Code] = &[
    Code::KONG_NOT_FOUND,
    Code::KONG_NOT_RUNNABLE,
    Code::KONG_HANGS,
    Code::KONG_VERSION_UNKNOWN,
    Code::KONG_VERSION_UNSUPPORTED,
];
/// kong.conf as a whole is unusable.
const CONF_FILE: &[Code] = &[
    Code::CONF_MISSING,
    Code::CONF_NOT_A_FILE,
    Code::CONF_UNREADABLE,
    Code::CONF_EMPTY,
    Code::CONF_TOO_LARGE,
    Code::CONF_UNPARSABLE,
    Code::CONF_UTF16,
    Code::CONF_IS_NGINX,
    Code::CONF_YAML_UNSAFE,
    Code::PREFIX_DIFFERS,
];
pub const DATABASE: &[Code] = &[Code::DATABASE_UNREACHABLE, Code::DATABASE_NEEDS_BOOTSTRAP];
/// Kong reads a line of kong.conf differently than the user meant.
pub const CONF_LINES: &[Code] = &[
    Code::CONF_SECTION,
    Code::CONF_KEY_UNKNOWN,
    Code::PLUGINS_QUOTED,
    Code::PLUGINS_MALFORMED,
    Code::CONF_KEY_TWICE,
    Code::PLUGINS_EMPTY,
    Code::PLUGINS_OFF,
];
/// A plugin does not load.
const LOAD_ERRORS: &[Code] = &[
    Code::FILE_IS_FOLDER,
    Code::PLUGIN_ELSEWHERE,
    Code::PLUGIN_MISNAMED,
    Code::NO_HANDLER,
    Code::NO_SCHEMA,
    Code::MISSING_DEPENDENCY,
    Code::PLUGIN_SYNTAX_ERROR,
    Code::BAD_SCHEMA,
    Code::BAD_PRIORITY,
    Code::BAD_VERSION,
    Code::PREFLIGHT_FAILED,
    Code::INIT_WORKER_FAILED,
    Code::ADMIN_API_BROKEN,
];
/// What users see when Kong cannot load the list of plugins.
const SYMPTOMS: &[Code] = &[
    Code::RELOAD_NOT_TAKEN,
    Code::STALE_ITERATOR,
    Code::NOT_READY,
    Code::RESTART_WOULD_FAIL,
    Code::KONG_DOWN,
];

/// The steps at which a change of kong.conf can be stuck.
const STUCK_CHANGE: &[Code] = &[Code::CONF_NOT_PREPARED, Code::PREPARED_NOT_RELOADED];

/// Whether `cause` explains `effect`. This is a table with one arm for each kind of cause, roughly
/// in the order of [`LAYERS`]. The *subject* of a finding is the plugin, key or file that it is
/// about. A cause that concerns one plugin explains only the errors of that plugin.
fn explains(cause: &Finding, effect: &Finding) -> bool {
    let code = &effect.code;
    let is_symptom = SYMPTOMS.contains(code);
    let is_load_error = LOAD_ERRORS.contains(code);
    let is_stuck_change = STUCK_CHANGE.contains(code);
    let is_missing_file = matches!(code, Code::NO_HANDLER | Code::NO_SCHEMA);
    let has_same_subject =
        cause.subject.is_none() || effect.subject.is_none() || cause.subject == effect.subject;

    // Any finding whose repair corrects the Lua path may explain why Lua misses a plugin.
    if *code == Code::PLUGIN_ELSEWHERE && repairs_lua_path(cause) {
        return true;
    }

    match &cause.code {
        // A single value in kong.conf is wrong.
        Code::CONF_VALUE_CUT => match code {
            // The cause has a repair only if the database rejects the value that Kong reads.
            Code::DATABASE_UNREACHABLE => cause.repair.is_some(),
            // Kong names the setting that it rejects.
            Code::CONF_REFUSED | Code::NGINX_DIRECTIVE_INVALID => {
                quotes_kong(effect, cause.subject.as_deref().unwrap_or_default())
            }
            _ => false,
        },
        Code::LUA_PATH_MISWRITTEN => match code {
            Code::PLUGIN_ELSEWHERE => true,
            Code::CONF_REFUSED => quotes_kong(effect, LUA_READ_ERROR),
            _ => is_load_error && quotes_kong(effect, LUA_READ_ERROR),
        },
        Code::PLUGIN_SERVER_MISSING => match code {
            Code::NO_HANDLER | Code::NO_SCHEMA => true,
            Code::PLUGIN_SERVER_DOWN => has_same_subject,
            Code::CONF_REFUSED => quotes_kong(effect, "pluginserver"),
            _ => {
                is_load_error
                    && (quotes_kong(effect, "external plugin")
                        || quotes_kong(effect, "plugin info"))
            }
        },

        // Kong cannot prepare any configuration.
        cause_code if EXECUTABLE.contains(cause_code) => *code == Code::CONF_REFUSED,
        cause_code if CONF_FILE.contains(cause_code) => {
            is_symptom || matches!(code, Code::NOT_PREPARED | Code::CONF_REFUSED)
        }
        Code::DISK_FULL | Code::PREFIX_NOT_WRITABLE | Code::PREFIX_UNREADABLE => {
            is_symptom
                || matches!(
                    code,
                    Code::NOT_PREPARED | Code::CONF_REFUSED | Code::PREPARED_NOT_RELOADED
                )
        }

        // Kong reads other settings than the user meant.
        Code::WRONG_CONF => {
            is_symptom
                || is_load_error
                || is_stuck_change
                || matches!(
                    code,
                    Code::IN_USE_NOT_ENABLED | Code::CONF_NOT_IN_EFFECT | Code::NOT_PREPARED
                )
        }
        // This finding has a subject unless the repeated key is the list of plugins. Such a key
        // explains only the missing files of plugins that the finding mentions.
        Code::CONF_KEY_TWICE if cause.subject.is_some() => {
            is_missing_file && effect.subject.is_some() && mentions_subject(cause, effect)
        }
        cause_code if CONF_LINES.contains(cause_code) => {
            let lacks_plugin = is_missing_file
                || matches!(
                    code,
                    Code::IN_USE_NOT_ENABLED | Code::DECLARATIVE_CONFIG_INVALID
                );
            let disables_all = matches!(cause_code, Code::PLUGINS_EMPTY | Code::PLUGINS_OFF);
            is_symptom
                || is_stuck_change
                || (lacks_plugin && (disables_all || mentions_subject(cause, effect)))
        }
        Code::ENV_OVERRIDES_CONF => {
            is_symptom
                || matches!(code, Code::IN_USE_NOT_ENABLED | Code::CONF_NOT_IN_EFFECT)
                || (is_load_error && mentions_subject(cause, effect))
        }

        // Kong rejects its settings, or lacks its database.
        Code::NGINX_DIRECTIVE_INVALID | Code::CONF_REFUSED | Code::KONG_ENV_OWNER => {
            is_symptom
                || is_stuck_change
                || matches!(code, Code::CONF_NOT_IN_EFFECT | Code::NOT_PREPARED)
        }
        cause_code if DATABASE.contains(cause_code) => {
            is_symptom || is_stuck_change || *code == Code::ADMIN_API_BROKEN
        }

        // Leftovers of a former Kong keep a new one from starting.
        Code::ORPHAN_WORKERS => matches!(
            code,
            Code::KONG_DOWN | Code::STALE_PID_FILE | Code::NGINX_DIRECTIVE_INVALID
        ),
        Code::STALE_PID_FILE => *code == Code::KONG_DOWN,

        // Kong gets no files for a plugin, or the wrong ones.
        Code::FILES_UNREADABLE | Code::LINK_DANGLING | Code::FILES_CHANGED => {
            is_symptom || (has_same_subject && is_load_error)
        }
        Code::OLD_STYLE_PLUGIN | Code::FILES_SHADOWED => has_same_subject && is_load_error,
        // The subject is a plugin that Kong finds only through a shell's `LUA_PATH`. Without such a
        // plugin, the finding explains nothing.
        Code::LUA_PATH_LEAKED => {
            cause.subject.is_some()
                && (is_symptom || (cause.subject == effect.subject && is_load_error))
        }

        // The list of plugins does not load.
        Code::MIGRATIONS_PENDING | Code::DECLARATIVE_CONFIG_INVALID => is_symptom,
        Code::IN_USE_NOT_ENABLED => match code {
            Code::DECLARATIVE_CONFIG_INVALID => true,
            Code::INIT_WORKER_FAILED => effect.subject.is_none(),
            _ => is_symptom || is_stuck_change,
        },
        cause_code if LOAD_ERRORS.contains(cause_code) => match code {
            Code::DECLARATIVE_CONFIG_INVALID => true,
            Code::ADMIN_API_BROKEN => *cause_code != Code::ADMIN_API_BROKEN,
            _ => is_symptom || is_stuck_change,
        },

        // The running Kong has not taken a change.
        Code::CONF_NOT_PREPARED => matches!(
            code,
            Code::IN_USE_NOT_ENABLED | Code::PREPARED_NOT_RELOADED | Code::CONF_NOT_IN_EFFECT
        ),
        Code::PREPARED_NOT_RELOADED => *code == Code::STALE_ITERATOR,
        Code::KONG_STOPPED => matches!(code, Code::ADMIN_API_UNREACHABLE | Code::NOT_READY),
        Code::RELOAD_NOT_TAKEN => matches!(
            code,
            Code::NOT_READY | Code::PREPARED_NOT_RELOADED | Code::RESTART_WOULD_FAIL
        ),
        _ => false,
    }
}

/// Whether the text of `cause` names the subject of `effect`, if that has one. Findings about lines
/// of kong.conf list the affected plugins in their details.
fn mentions_subject(cause: &Finding, effect: &Finding) -> bool {
    effect.subject.as_deref().is_none_or(|name| {
        cause.message.contains(name) || cause.details.iter().any(|detail| detail.contains(name))
    })
}

/// Whether Kong's own message in the finding contains `phrase`.
fn quotes_kong(finding: &Finding, phrase: &str) -> bool {
    finding
        .kong_says
        .as_ref()
        .is_some_and(|message| message.contains(phrase))
}

/// Whether the finding's repair writes a `lua_package_path` line.
fn repairs_lua_path(finding: &Finding) -> bool {
    let Some(Repair::Lines(edits)) = &finding.repair else {
        return false;
    };
    edits
        .iter()
        .filter_map(|edit| edit.new_text.as_ref())
        .any(|text| text.starts_with("lua_package_path"))
}

/// The position of `code` in [`LAYERS`]. Codes without a layer come last.
fn layer(code: &Code) -> usize {
    LAYERS
        .iter()
        .position(|codes| codes.contains(code))
        .unwrap_or(LAYERS.len())
}

/// Sorts causes before consequences, errors before warnings, and earlier layers before later ones.
pub fn link_and_sort(mut findings: Vec<Finding>) -> Vec<Finding> {
    findings.sort_by(|a, b| {
        layer(&a.code)
            .cmp(&layer(&b.code))
            .then_with(|| a.subject.cmp(&b.subject))
    });

    // Several checks may have found the same problem. Keep the first finding.
    let mut seen = BTreeSet::new();
    findings.retain(|finding| {
        seen.insert((
            finding.code.clone(),
            finding.subject.clone(),
            finding.node.clone(),
        ))
    });

    link_to_causes(&mut findings);
    drop_needless_repairs(&mut findings);
    drop_blocked_repairs(&mut findings);
    // The sort is stable, so the order of the layers stays within each group.
    findings.sort_by_key(|finding| (finding.severity, finding.follows.is_some()));
    findings
}

/// Links each finding to the first earlier one that explains it. The cause of an error becomes an
/// error too.
fn link_to_causes(findings: &mut [Finding]) {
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

/// Drops the repairs of consequences whose cause has a repair. For example, it would be wrong to
/// remove a plugin because its files are unreadable.
fn drop_needless_repairs(findings: &mut [Finding]) {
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
        let Some(cause) = finding
            .follows
            .as_ref()
            .filter(|cause| repairable_codes.contains(cause))
        else {
            continue;
        };
        let does_more_than_load = finding
            .repair
            .as_ref()
            .is_some_and(|repair| *repair != Repair::Load);
        if does_more_than_load {
            finding.drop_repair();
        } else if codes_repaired_without_asking.contains(cause) {
            // The cause's repair loads kong.conf anyway, so that needs no confirmation.
            finding.asks = false;
        }
    }
}

/// Drops the repairs that load kong.conf, if an error that stays would make Kong reject it.
fn drop_blocked_repairs(findings: &mut [Finding]) {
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
            Some(Repair::Load | Repair::List { .. } | Repair::Lines(_))
        ) {
            finding.drop_repair();
            finding.details.push(format!(
                "--fix can repair this only after {blocker} is fixed"
            ));
        }
    }
}

/// Whether the finding is a root cause that `--fix` leaves, and that keeps Kong from loading.
fn blocks_repairs(finding: &Finding) -> bool {
    let is_root_cause = finding.severity == Severity::Error && finding.follows.is_none();
    // Migrations run only with `--migrations`, so they count as an error that stays.
    let stays = !finding.can_fix || finding.repair == Some(Repair::Migrate);
    is_root_cause && stays && prevents_loading(&finding.code)
}

/// Whether an error with this code keeps Kong from loading any list of plugins.
fn prevents_loading(code: &Code) -> bool {
    // The layers before `WRONG_CONF` are the executable, the prefix, and kong.conf as a whole.
    layer(code) < layer(&Code::WRONG_CONF)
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

#[cfg(test)]
mod tests {
    use super::*;

    fn codes(findings: Vec<Finding>) -> Vec<Code> {
        link_and_sort(findings)
            .into_iter()
            .map(|finding| finding.code)
            .collect()
    }

    #[test]
    fn every_layer_names_a_code_once() {
        let all: Vec<&Code> = LAYERS.iter().copied().flatten().collect();
        let unique: std::collections::BTreeSet<_> = all.iter().collect();
        assert_eq!(unique.len(), all.len());
    }

    #[test]
    fn misspelt_key_causes_the_errors_of_its_plugins() {
        let typo = Finding::warning(Code::CONF_KEY_UNKNOWN, "ignored")
            .about("plugin")
            .detail("`plugin = bundled,foo`");
        let used = Finding::error(Code::IN_USE_NOT_ENABLED, "foo is in use").about("foo");
        let fails = Finding::error(Code::RESTART_WOULD_FAIL, "would not");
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
        let typo = Finding::warning(Code::CONF_KEY_UNKNOWN, "ignored").about("log_levl");
        let syntax = Finding::error(Code::PLUGIN_SYNTAX_ERROR, "does not compile").about("foo");
        assert_eq!(
            codes(vec![typo, syntax]),
            [Code::PLUGIN_SYNTAX_ERROR, Code::CONF_KEY_UNKNOWN]
        );
    }

    #[test]
    fn unreadable_files_are_repaired_without_delisting_the_plugin() {
        let unreadable = Finding::error(Code::FILES_UNREADABLE, "")
            .about("foo")
            .repair(Repair::Readable(Vec::new()));
        let drop = Repair::List {
            add: Vec::new(),
            remove: vec!["foo".into()],
        };
        let missing = Finding::error(Code::NO_HANDLER, "")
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
            Finding::error(Code::MIGRATIONS_PENDING, "").repair_with_consent(Repair::Migrate);
        let edited = Finding::warning(Code::CONF_NOT_PREPARED, "").repair(Repair::Load);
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
        let broken = Finding::error(Code::PLUGIN_SYNTAX_ERROR, "").about("foo");
        let reload = Finding::error(Code::RELOAD_NOT_TAKEN, "").repair(Repair::Load);
        assert!(
            link_and_sort(vec![broken, reload])
                .iter()
                .all(|finding| !finding.can_fix)
        );
    }
}
