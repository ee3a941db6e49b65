//! Links findings to their causes. A cause comes before its consequences, and a warning that causes an error becomes an
//! error.
#![deny(clippy::disallowed_methods)]

use std::collections::BTreeSet;

use kctl_shared::codes::Code;

use super::{Finding, Repair, Severity};

/// Codes in the order in which Kong itself would hit the problems: executable, configuration file, environment, disk,
/// database, plugins in use, plugin files, loading them, processes, their answers.
const LAYERS: &[&[Code]] = &[
    &[
        Code::KONG_NOT_FOUND,
        Code::KONG_NOT_RUNNABLE,
        Code::KONG_HANGS,
        Code::KONG_VERSION_UNKNOWN,
        Code::KONG_VERSION_UNSUPPORTED,
    ],
    &[
        Code::DISK_FULL,
        Code::PREFIX_NOT_WRITABLE,
        Code::PREFIX_UNREADABLE,
    ],
    &[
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
    ],
    &[Code::WRONG_CONF],
    CONF,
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

pub const DATABASE: &[Code] = &[Code::DATABASE_UNREACHABLE, Code::DATABASE_NEEDS_BOOTSTRAP];
pub const CONF: &[Code] = &[
    Code::CONF_SECTION,
    Code::CONF_KEY_UNKNOWN,
    Code::PLUGINS_QUOTED,
    Code::PLUGINS_MALFORMED,
    Code::CONF_KEY_TWICE,
    Code::PLUGINS_EMPTY,
    Code::PLUGINS_OFF,
];
const LOAD: &[Code] = &[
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
const NOT_LOADED: &[Code] = &[Code::CONF_NOT_PREPARED, Code::PREPARED_NOT_RELOADED];

/// Whether `cause` explains `effect`. If both have a subject and the cause is about a plugin, the subjects must match.
fn explains(cause: &Finding, effect: &Finding) -> bool {
    let effect_code = &effect.code;
    let any = |lists: &[&[Code]]| lists.iter().any(|list| list.contains(effect_code));
    let same =
        cause.subject.is_none() || effect.subject.is_none() || cause.subject == effect.subject;
    // Findings about lines of kong.conf list the affected plugins in their details.
    let names_it = || {
        let subject = effect.subject.as_deref();
        subject.is_none_or(|name| {
            cause.message.contains(name) || cause.details.iter().any(|d| d.contains(name))
        })
    };
    let says = |words: &str| {
        effect
            .kong_says
            .as_ref()
            .is_some_and(|said| said.contains(words))
    };
    let leads_there = |line: &Option<String>| {
        line.as_ref()
            .is_some_and(|l| l.starts_with("lua_package_path"))
    };

    if let (Code::PLUGIN_ELSEWHERE, Some(Repair::Lines(lines))) = (effect_code, &cause.repair)
        && lines.iter().any(|(_, line)| leads_there(line))
    {
        return true;
    }

    match &cause.code {
        // Kong names the setting that it rejects.
        Code::CONF_VALUE_CUT => {
            let key = cause.subject.as_deref().unwrap_or_default();
            // This finding has a repair only if the database rejects the value that Kong reads.
            let database = cause.repair.is_some() && any(&[&[Code::DATABASE_UNREACHABLE]]);
            database || (any(&[&[Code::CONF_REFUSED, Code::NGINX_DIRECTIVE_INVALID]]) && says(key))
        }
        Code::LUA_PATH_MISWRITTEN => {
            any(&[&[Code::PLUGIN_ELSEWHERE]])
                || (any(&[LOAD, &[Code::CONF_REFUSED]]) && says("cannot read"))
        }
        Code::PLUGIN_SERVER_MISSING => {
            any(&[&[Code::NO_HANDLER, Code::NO_SCHEMA]])
                || (any(&[&[Code::PLUGIN_SERVER_DOWN]]) && same)
                || (any(&[LOAD]) && (says("external plugin") || says("plugin info")))
                || (any(&[&[Code::CONF_REFUSED]]) && says("pluginserver"))
        }
        code if LAYERS[0].contains(code) => any(&[&[Code::CONF_REFUSED]]),
        code if LAYERS[2].contains(code) => {
            any(&[SYMPTOMS, &[Code::NOT_PREPARED, Code::CONF_REFUSED]])
        }
        Code::DISK_FULL | Code::PREFIX_NOT_WRITABLE | Code::PREFIX_UNREADABLE => any(&[
            SYMPTOMS,
            &[
                Code::NOT_PREPARED,
                Code::CONF_REFUSED,
                Code::PREPARED_NOT_RELOADED,
            ],
        ]),
        Code::WRONG_CONF => any(&[
            SYMPTOMS,
            LOAD,
            NOT_LOADED,
            &[
                Code::IN_USE_NOT_ENABLED,
                Code::CONF_NOT_IN_EFFECT,
                Code::NOT_PREPARED,
            ],
        ]),
        // A key other than the list of plugins affects only the plugins that its details name.
        Code::CONF_KEY_TWICE if cause.subject.is_some() => {
            any(&[&[Code::NO_HANDLER, Code::NO_SCHEMA]]) && effect.subject.is_some() && names_it()
        }
        code if CONF.contains(code) => {
            any(&[SYMPTOMS, NOT_LOADED])
                || (any(&[&[
                    Code::IN_USE_NOT_ENABLED,
                    Code::NO_HANDLER,
                    Code::NO_SCHEMA,
                    Code::DECLARATIVE_CONFIG_INVALID,
                ]]) && (names_it() || matches!(code, Code::PLUGINS_EMPTY | Code::PLUGINS_OFF)))
        }
        Code::ENV_OVERRIDES_CONF => {
            any(&[
                SYMPTOMS,
                &[Code::IN_USE_NOT_ENABLED, Code::CONF_NOT_IN_EFFECT],
            ]) || (any(&[LOAD]) && names_it())
        }
        Code::NGINX_DIRECTIVE_INVALID | Code::CONF_REFUSED | Code::KONG_ENV_OWNER => any(&[
            SYMPTOMS,
            NOT_LOADED,
            &[Code::CONF_NOT_IN_EFFECT, Code::NOT_PREPARED],
        ]),
        code if DATABASE.contains(code) => any(&[SYMPTOMS, NOT_LOADED, &[Code::ADMIN_API_BROKEN]]),
        Code::ORPHAN_WORKERS => any(&[&[
            Code::KONG_DOWN,
            Code::STALE_PID_FILE,
            Code::NGINX_DIRECTIVE_INVALID,
        ]]),
        Code::STALE_PID_FILE => any(&[&[Code::KONG_DOWN]]),
        Code::FILES_UNREADABLE | Code::LINK_DANGLING | Code::FILES_CHANGED => {
            any(&[SYMPTOMS]) || (same && any(&[LOAD]))
        }
        Code::OLD_STYLE_PLUGIN | Code::FILES_SHADOWED => same && any(&[LOAD]),
        Code::LUA_PATH_LEAKED => {
            cause.subject.is_some()
                && (any(&[SYMPTOMS]) || (cause.subject == effect.subject && any(&[LOAD])))
        }
        Code::MIGRATIONS_PENDING | Code::DECLARATIVE_CONFIG_INVALID => any(&[SYMPTOMS]),
        Code::IN_USE_NOT_ENABLED => {
            any(&[SYMPTOMS, NOT_LOADED, &[Code::DECLARATIVE_CONFIG_INVALID]])
                || (*effect_code == Code::INIT_WORKER_FAILED && effect.subject.is_none())
        }
        code if LOAD.contains(code) => {
            any(&[SYMPTOMS, NOT_LOADED, &[Code::DECLARATIVE_CONFIG_INVALID]])
                || (*code != Code::ADMIN_API_BROKEN && *effect_code == Code::ADMIN_API_BROKEN)
        }
        Code::CONF_NOT_PREPARED => any(&[&[
            Code::IN_USE_NOT_ENABLED,
            Code::PREPARED_NOT_RELOADED,
            Code::CONF_NOT_IN_EFFECT,
        ]]),
        Code::PREPARED_NOT_RELOADED => any(&[&[Code::STALE_ITERATOR]]),
        Code::KONG_STOPPED => any(&[&[Code::ADMIN_API_UNREACHABLE, Code::NOT_READY]]),
        Code::RELOAD_NOT_TAKEN => any(&[&[
            Code::NOT_READY,
            Code::PREPARED_NOT_RELOADED,
            Code::RESTART_WOULD_FAIL,
        ]]),
        _ => false,
    }
}

fn layer(code: &Code) -> usize {
    LAYERS
        .iter()
        .position(|codes| codes.contains(code))
        .unwrap_or(LAYERS.len())
}

/// Sorts causes before consequences, errors before warnings, and earlier layers before later ones.
pub fn ordered(mut findings: Vec<Finding>) -> Vec<Finding> {
    findings.sort_by(|a, b| {
        layer(&a.code)
            .cmp(&layer(&b.code))
            .then_with(|| a.subject.cmp(&b.subject))
    });
    let mut seen = BTreeSet::new();
    findings.retain(|f| seen.insert((f.code.clone(), f.subject.clone(), f.node.clone())));

    // Start at the end: a finding that its consequences turn into an error turns its own cause into one too.
    for effect in (0..findings.len()).rev() {
        // Only an earlier finding can be a cause, so there are no cycles.
        let Some(cause) = (0..effect).find(|cause| explains(&findings[*cause], &findings[effect]))
        else {
            continue;
        };
        findings[effect].follows = Some(findings[cause].code.clone());
        if CONF.contains(&findings[cause].code) && findings[effect].code == Code::NO_HANDLER {
            // Installing the names that Kong reads from a malformed line does not help.
            findings[effect].fix = findings[cause].fix.clone();
        }
        if findings[effect].severity == Severity::Error {
            findings[cause].severity = Severity::Error;
        }
    }
    promise(&mut findings);
    findings.sort_by_key(|f| (f.severity, f.follows.is_some()));
    findings
}

/// Drops the repairs that cannot be done or are not needed.
fn promise(findings: &mut [Finding]) {
    // The repair of the cause also resolves the consequence. Removing a plugin because its files are unreadable would
    // be wrong, and a load that the cause's repair does anyway needs no second confirmation.
    let mended: Vec<Code> = findings
        .iter()
        .filter(|f| f.can_fix)
        .map(|f| f.code.clone())
        .collect();
    let unasked: Vec<Code> = findings
        .iter()
        .filter(|f| f.can_fix && !f.asks)
        .map(|f| f.code.clone())
        .collect();
    for finding in findings.iter_mut() {
        let Some(cause) = finding
            .follows
            .as_ref()
            .filter(|cause| mended.contains(cause))
        else {
            continue;
        };
        if finding
            .repair
            .as_ref()
            .is_some_and(|repair| *repair != Repair::Load)
        {
            (finding.repair, finding.can_fix, finding.asks) = (None, false, false);
        } else if unasked.contains(cause) {
            finding.asks = false;
        }
    }
    // Do not load a configuration that cannot load. Migrations run only with `--migrations`, and Kong rejects a
    // configuration that lacks them.
    let blocks = |f: &&Finding| {
        f.severity == Severity::Error
            && (!f.can_fix || f.repair == Some(Repair::Migrate))
            && f.follows.is_none()
            && is_in_the_way(&f.code)
    };
    let Some(blocker) = findings.iter().find(blocks).map(|f| f.code.clone()) else {
        return;
    };
    for finding in findings.iter_mut() {
        if matches!(
            finding.repair,
            Some(Repair::Load | Repair::List { .. } | Repair::Lines(_))
        ) {
            (finding.repair, finding.can_fix, finding.asks) = (None, false, false);
            finding.details.push(format!(
                "--fix can repair this only after {blocker} is fixed"
            ));
        }
    }
}

/// Whether an error with this code keeps Kong from loading any list of plugins.
fn is_in_the_way(code: &Code) -> bool {
    layer(code) < layer(&Code::WRONG_CONF)
        || DATABASE.contains(code)
        || LOAD.contains(code)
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
        ordered(findings).into_iter().map(|f| f.code).collect()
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
        let found = ordered(vec![fails, used, typo]);
        let seen: Vec<_> = found
            .iter()
            .map(|f| (f.code.clone(), f.severity, f.follows.clone()))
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
        let closed = Finding::error(Code::FILES_UNREADABLE, "")
            .about("foo")
            .repair(Repair::Readable(Vec::new()));
        let drop = Repair::List {
            add: Vec::new(),
            remove: vec!["foo".into()],
        };
        let missing = Finding::error(Code::NO_HANDLER, "")
            .about("foo")
            .repair(drop);
        let found = ordered(vec![missing, closed]);
        assert_eq!(found[0].code, Code::FILES_UNREADABLE);
        assert_eq!(
            (found[1].follows.clone(), &found[1].repair),
            (Some(Code::FILES_UNREADABLE), &None)
        );
    }

    #[test]
    fn pending_migrations_block_loading() {
        let pending =
            Finding::error(Code::MIGRATIONS_PENDING, "").repair_if_allowed(Repair::Migrate);
        let edited = Finding::warning(Code::CONF_NOT_PREPARED, "").repair(Repair::Load);
        let found = ordered(vec![edited, pending]);
        assert_eq!(
            found.iter().map(|f| f.can_fix).collect::<Vec<_>>(),
            [true, false]
        );
    }

    #[test]
    fn no_repair_is_offered_while_a_plugin_cannot_load() {
        let broken = Finding::error(Code::PLUGIN_SYNTAX_ERROR, "").about("foo");
        let reload = Finding::error(Code::RELOAD_NOT_TAKEN, "").repair(Repair::Load);
        assert!(ordered(vec![broken, reload]).iter().all(|f| !f.can_fix));
    }
}
