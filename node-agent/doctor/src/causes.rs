//! Links the doctor's findings to their causes, so that the user reads the root cause first.
//!
//! 1. Sort the findings by *layer*: the order in which Kong itself would hit the problems.
//! 2. Link each finding to the first earlier one that explains it. A warning that causes an error
//!    becomes an error.
//! 3. Drop the repairs that the repair of their cause makes needless, or that cannot succeed yet.
//!
//! A finding's *subject* is the plugin, key or file that it is about, and `follows` is the code of
//! its cause. Its `fix` is advice for the user, and its `repair` is what `kctl doctor --fix` does.
//! `can_fix` says that it has a repair, and `asks` that the user must agree to it.
#![deny(clippy::disallowed_methods)]

use std::collections::BTreeSet;

use kctl_kong::phrases;
use kctl_shared::codes::Code;

use super::{Finding, Repair, Severity};

/// Codes in the order in which Kong itself would hit the problems: executable, disk, configuration
/// file, environment, database, plugin files, loading them, plugins in use, processes, their
/// answers.
const LAYERS: &[&[Code]] = &[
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

/// Kong's executable is unusable.
const EXECUTABLE: &[Code] = &[
    Code::KONG_NOT_FOUND,
    Code::KONG_NOT_RUNNABLE,
    Code::KONG_HANGS,
    Code::KONG_VERSION_UNKNOWN,
    Code::KONG_VERSION_UNSUPPORTED,
];
/// Kong cannot use its prefix, the directory for its runtime files.
const PREFIX: &[Code] = &[
    Code::DISK_FULL,
    Code::PREFIX_NOT_WRITABLE,
    Code::PREFIX_UNREADABLE,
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
/// Kong does not start, reload or become ready. These findings do not say why.
const GENERAL_SYMPTOMS: &[Code] = &[
    Code::RELOAD_NOT_TAKEN,
    Code::STALE_ITERATOR,
    Code::NOT_READY,
    Code::RESTART_WOULD_FAIL,
    Code::KONG_DOWN,
];
/// An edit of kong.conf still awaits `kong prepare`, or the reload after that.
const STUCK_CHANGE: &[Code] = &[Code::CONF_NOT_PREPARED, Code::PREPARED_NOT_RELOADED];
const MISSING_FILES: &[Code] = &[Code::NO_HANDLER, Code::NO_SCHEMA];
const DAMAGED_FILES: &[Code] = &[
    Code::FILES_UNREADABLE,
    Code::LINK_DANGLING,
    Code::FILES_CHANGED,
];
/// The errors that result if Kong misreads a plugin's name or path in kong.conf.
const PLUGIN_NOT_FOUND: &[Code] = &[
    Code::NO_HANDLER,
    Code::NO_SCHEMA,
    Code::IN_USE_NOT_ENABLED,
    Code::DECLARATIVE_CONFIG_INVALID,
];

/// Each of the `causes` explains every code in the lists of `effects`.
struct Rule {
    causes: &'static [Code],
    effects: &'static [&'static [Code]],
}

/// The links that depend only on the codes of two findings.
const RULES: &[Rule] = &[
    // Kong cannot prepare any configuration.
    Rule {
        causes: EXECUTABLE,
        effects: &[&[Code::CONF_REFUSED]],
    },
    Rule {
        causes: PREFIX,
        effects: &[
            GENERAL_SYMPTOMS,
            &[
                Code::NOT_PREPARED,
                Code::CONF_REFUSED,
                Code::PREPARED_NOT_RELOADED,
            ],
        ],
    },
    Rule {
        causes: CONF_FILE,
        effects: &[GENERAL_SYMPTOMS, &[Code::NOT_PREPARED, Code::CONF_REFUSED]],
    },
    // Kong reads other settings than the user meant.
    Rule {
        causes: &[Code::WRONG_CONF],
        effects: &[
            GENERAL_SYMPTOMS,
            LOAD_ERRORS,
            STUCK_CHANGE,
            &[
                Code::IN_USE_NOT_ENABLED,
                Code::CONF_NOT_IN_EFFECT,
                Code::NOT_PREPARED,
            ],
        ],
    },
    Rule {
        causes: CONF_LINES,
        effects: &[GENERAL_SYMPTOMS, STUCK_CHANGE],
    },
    Rule {
        causes: &[Code::PLUGINS_EMPTY, Code::PLUGINS_OFF],
        effects: &[PLUGIN_NOT_FOUND],
    },
    Rule {
        causes: &[Code::ENV_OVERRIDES_CONF],
        effects: &[
            GENERAL_SYMPTOMS,
            &[Code::IN_USE_NOT_ENABLED, Code::CONF_NOT_IN_EFFECT],
        ],
    },
    Rule {
        causes: &[Code::LUA_PATH_MISWRITTEN],
        effects: &[&[Code::PLUGIN_ELSEWHERE]],
    },
    Rule {
        causes: &[Code::PLUGIN_SERVER_MISSING],
        effects: &[MISSING_FILES],
    },
    // Kong rejects its settings, or lacks its database.
    Rule {
        causes: &[
            Code::NGINX_DIRECTIVE_INVALID,
            Code::CONF_REFUSED,
            Code::KONG_ENV_OWNER,
        ],
        effects: &[
            GENERAL_SYMPTOMS,
            STUCK_CHANGE,
            &[Code::CONF_NOT_IN_EFFECT, Code::NOT_PREPARED],
        ],
    },
    Rule {
        causes: DATABASE,
        effects: &[GENERAL_SYMPTOMS, STUCK_CHANGE, &[Code::ADMIN_API_BROKEN]],
    },
    // Leftovers of a former Kong keep a new one from starting.
    Rule {
        causes: &[Code::ORPHAN_WORKERS],
        effects: &[&[
            Code::KONG_DOWN,
            Code::STALE_PID_FILE,
            Code::NGINX_DIRECTIVE_INVALID,
        ]],
    },
    Rule {
        causes: &[Code::STALE_PID_FILE],
        effects: &[&[Code::KONG_DOWN]],
    },
    // The list of plugins does not load.
    Rule {
        causes: DAMAGED_FILES,
        effects: &[GENERAL_SYMPTOMS],
    },
    Rule {
        causes: LOAD_ERRORS,
        effects: &[
            GENERAL_SYMPTOMS,
            STUCK_CHANGE,
            &[Code::DECLARATIVE_CONFIG_INVALID],
        ],
    },
    Rule {
        causes: &[Code::IN_USE_NOT_ENABLED],
        effects: &[
            GENERAL_SYMPTOMS,
            STUCK_CHANGE,
            &[Code::DECLARATIVE_CONFIG_INVALID],
        ],
    },
    Rule {
        causes: &[Code::MIGRATIONS_PENDING, Code::DECLARATIVE_CONFIG_INVALID],
        effects: &[GENERAL_SYMPTOMS],
    },
    // The running Kong has not taken a change.
    Rule {
        causes: &[Code::CONF_NOT_PREPARED],
        effects: &[&[
            Code::IN_USE_NOT_ENABLED,
            Code::PREPARED_NOT_RELOADED,
            Code::CONF_NOT_IN_EFFECT,
        ]],
    },
    Rule {
        causes: &[Code::PREPARED_NOT_RELOADED],
        effects: &[&[Code::STALE_ITERATOR]],
    },
    Rule {
        causes: &[Code::KONG_STOPPED],
        effects: &[&[Code::ADMIN_API_UNREACHABLE, Code::NOT_READY]],
    },
    Rule {
        causes: &[Code::RELOAD_NOT_TAKEN],
        effects: &[&[
            Code::NOT_READY,
            Code::PREPARED_NOT_RELOADED,
            Code::RESTART_WOULD_FAIL,
        ]],
    },
];

/// Whether `cause` explains `effect`.
fn explains(cause: &Finding, effect: &Finding) -> bool {
    // The plugin's files are outside the Lua path, and the cause's repair corrects that path.
    if effect.code == Code::PLUGIN_ELSEWHERE && repairs_lua_path(cause) {
        return true;
    }

    // For `CONF_KEY_TWICE`, the rules below assume that the repeated key is the list of plugins.
    // Any other key is the finding's subject, and can explain only that a plugin's files are
    // missing.
    let repeats_other_key = cause.code == Code::CONF_KEY_TWICE && cause.subject.is_some();
    if repeats_other_key {
        return MISSING_FILES.contains(&effect.code)
            && effect.subject.is_some()
            && mentions_subject(cause, effect);
    }

    is_linked_by_rule(&cause.code, &effect.code)
        || is_linked_by_error_text(cause, effect)
        || is_linked_by_subject(cause, effect)
}

fn is_linked_by_rule(cause: &Code, effect: &Code) -> bool {
    // A broken Admin API counts as a load error itself, but any other load error explains it.
    if *effect == Code::ADMIN_API_BROKEN && LOAD_ERRORS.contains(cause) {
        return cause != effect;
    }
    RULES.iter().any(|rule| {
        rule.causes.contains(cause) && rule.effects.iter().any(|codes| codes.contains(effect))
    })
}

/// Whether `cause` is a wrong value in kong.conf, and the error in `effect` points to that value.
fn is_linked_by_error_text(cause: &Finding, effect: &Finding) -> bool {
    let is_load_error = LOAD_ERRORS.contains(&effect.code);
    match (&cause.code, &effect.code) {
        // A cut value has a repair only if the database has rejected that value.
        (Code::CONF_VALUE_CUT, Code::DATABASE_UNREACHABLE) => cause.repair.is_some(),
        (Code::CONF_VALUE_CUT, Code::CONF_REFUSED | Code::NGINX_DIRECTIVE_INVALID) => {
            let key = cause.subject.as_deref().unwrap_or_default();
            kong_error_contains(effect, key)
        }
        (Code::LUA_PATH_MISWRITTEN, Code::CONF_REFUSED) => {
            kong_error_contains(effect, phrases::MODULE_UNREADABLE)
        }
        (Code::LUA_PATH_MISWRITTEN, _) if is_load_error => {
            kong_error_contains(effect, phrases::MODULE_UNREADABLE)
        }
        (Code::PLUGIN_SERVER_MISSING, Code::CONF_REFUSED) => {
            kong_error_contains(effect, "pluginserver")
        }
        (Code::PLUGIN_SERVER_MISSING, _) if is_load_error => {
            kong_error_contains(effect, phrases::EXTERNAL_PLUGIN)
                || kong_error_contains(effect, phrases::PLUGIN_INFO)
        }
        _ => false,
    }
}

/// Whether `cause` affects only certain plugins, and `effect` is an error of one of them.
fn is_linked_by_subject(cause: &Finding, effect: &Finding) -> bool {
    let is_load_error = LOAD_ERRORS.contains(&effect.code);
    // A finding without a subject may be about any plugin.
    let may_share_subject =
        cause.subject.is_none() || effect.subject.is_none() || cause.subject == effect.subject;

    match &cause.code {
        code if CONF_LINES.contains(code) => {
            PLUGIN_NOT_FOUND.contains(&effect.code) && mentions_subject(cause, effect)
        }
        Code::ENV_OVERRIDES_CONF => is_load_error && mentions_subject(cause, effect),
        code if DAMAGED_FILES.contains(code) => is_load_error && may_share_subject,
        Code::OLD_STYLE_PLUGIN | Code::FILES_SHADOWED => is_load_error && may_share_subject,
        Code::PLUGIN_SERVER_MISSING => effect.code == Code::PLUGIN_SERVER_DOWN && may_share_subject,
        // A shell's `LUA_PATH` matters only if Kong needs it to find a plugin, the subject.
        Code::LUA_PATH_LEAKED if cause.subject.is_some() => {
            GENERAL_SYMPTOMS.contains(&effect.code)
                || (is_load_error && cause.subject == effect.subject)
        }
        // If the failed `init_worker` names a plugin, that plugin is at fault instead.
        Code::IN_USE_NOT_ENABLED => {
            effect.code == Code::INIT_WORKER_FAILED && effect.subject.is_none()
        }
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
fn kong_error_contains(finding: &Finding, phrase: &str) -> bool {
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
        // `Repair::Load` edits nothing and only makes Kong load kong.conf, so it can stay.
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

/// Drops the repairs that load kong.conf, if an error that `--fix` leaves would make Kong reject
/// it.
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
