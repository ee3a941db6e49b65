//! Links findings to their causes. A cause comes before its consequences, and a warning that causes an error becomes an
//! error.
#![deny(clippy::disallowed_methods)]

use super::{Finding, Repair, Severity};

/// Codes in the order in which Kong itself would hit the problems: executable, configuration file, environment, disk,
/// database, plugins in use, plugin files, loading them, processes, their answers.
const LAYERS: &[&[&str]] = &[
    &[
        "KONG_NOT_FOUND",
        "KONG_NOT_RUNNABLE",
        "KONG_HANGS",
        "KONG_VERSION_UNKNOWN",
        "KONG_VERSION_UNSUPPORTED",
    ],
    &["DISK_FULL", "PREFIX_NOT_WRITABLE", "PREFIX_UNREADABLE"],
    &[
        "CONF_MISSING",
        "CONF_NOT_A_FILE",
        "CONF_UNREADABLE",
        "CONF_EMPTY",
        "CONF_TOO_LARGE",
        "CONF_UNPARSABLE",
        "CONF_UTF16",
        "CONF_IS_NGINX",
        "CONF_YAML_UNSAFE",
        "PREFIX_DIFFERS",
    ],
    &["WRONG_CONF"],
    CONF,
    &["CONF_VALUE_CUT"],
    &["ENV_OVERRIDES_CONF"],
    &["LUA_PATH_MISWRITTEN", "PLUGIN_SERVER_MISSING"],
    &["NGINX_DIRECTIVE_INVALID", "CONF_REFUSED"],
    &["KONG_ENV_OWNER"],
    &["DATABASE_UNREACHABLE", "DATABASE_NEEDS_BOOTSTRAP"],
    &["ORPHAN_WORKERS"],
    &["FILES_UNREADABLE", "LINK_DANGLING", "FILES_CHANGED", "FILES_SHADOWED"],
    &["OLD_STYLE_PLUGIN"],
    &["LUA_PATH_LEAKED"],
    &["FILE_IS_FOLDER", "PLUGIN_ELSEWHERE", "PLUGIN_MISNAMED"],
    &["NO_HANDLER", "NO_SCHEMA", "MISSING_DEPENDENCY", "PLUGIN_SYNTAX_ERROR", "BAD_SCHEMA", "BAD_PRIORITY"],
    &["BAD_VERSION", "PREFLIGHT_FAILED", "INIT_WORKER_FAILED"],
    &["MIGRATIONS_PENDING"],
    &["IN_USE_NOT_ENABLED"],
    &["DECLARATIVE_CONFIG_INVALID"],
    &["ADMIN_API_BROKEN"],
    &["CONF_NOT_PREPARED", "PREPARED_NOT_RELOADED"],
    &["KONG_STOPPED"],
    &["STALE_PID_FILE", "NOT_PREPARED"],
    &["RELOAD_NOT_TAKEN"],
    &["STALE_ITERATOR"],
    &["PLUGIN_THROWS"],
    &["KONG_DOWN"],
    &[
        "ADMIN_API_UNREACHABLE",
        "ADMIN_API_REFUSED",
        "ADMIN_API_UNTRUSTED",
        "ADMIN_API_BAD_ANSWER",
        "NOT_READY",
    ],
    &["RESTART_WOULD_FAIL"],
    &["LUA_PATH_RELATIVE"],
];

const CONF: &[&str] = &[
    "CONF_SECTION",
    "CONF_KEY_UNKNOWN",
    "PLUGINS_QUOTED",
    "PLUGINS_MALFORMED",
    "CONF_KEY_TWICE",
    "PLUGINS_EMPTY",
    "PLUGINS_OFF",
];
const LOAD: &[&str] = &[
    "FILE_IS_FOLDER",
    "PLUGIN_ELSEWHERE",
    "PLUGIN_MISNAMED",
    "NO_HANDLER",
    "NO_SCHEMA",
    "MISSING_DEPENDENCY",
    "PLUGIN_SYNTAX_ERROR",
    "BAD_SCHEMA",
    "BAD_PRIORITY",
    "BAD_VERSION",
    "PREFLIGHT_FAILED",
    "INIT_WORKER_FAILED",
    "ADMIN_API_BROKEN",
];
/// What users see when Kong cannot load the list of plugins.
const SYMPTOMS: &[&str] =
    &["RELOAD_NOT_TAKEN", "STALE_ITERATOR", "NOT_READY", "RESTART_WOULD_FAIL", "KONG_DOWN"];

/// Whether `cause` explains `effect`. If both have a subject and the cause is about a plugin, the subjects must match.
fn explains(cause: &Finding, effect: &Finding) -> bool {
    let effect_code = effect.code.as_str();
    let any = |lists: &[&[&str]]| lists.iter().any(|list| list.contains(&effect_code));
    let same = cause.subject.is_none() || effect.subject.is_none() || cause.subject == effect.subject;
    // Findings about lines of kong.conf list the affected plugins in their details.
    let names_it = || {
        let subject = effect.subject.as_deref();
        subject
            .is_none_or(|name| cause.message.contains(name) || cause.details.iter().any(|d| d.contains(name)))
    };
    let says = |words: &str| effect.kong_says.as_ref().is_some_and(|said| said.contains(words));
    let leads_there =
        |line: &Option<String>| line.as_ref().is_some_and(|l| l.starts_with("lua_package_path"));
    if let ("PLUGIN_ELSEWHERE", Some(Repair::Lines(lines))) = (effect_code, &cause.repair)
        && lines.iter().any(|(_, line)| leads_there(line))
    {
        return true;
    }
    match cause.code.as_str() {
        // Kong names the setting that it rejects.
        "CONF_VALUE_CUT" => {
            let key = cause.subject.as_deref().unwrap_or_default();
            // This finding has a repair only if the database rejects the value that Kong reads.
            let database = cause.repair.is_some() && any(&[&["DATABASE_UNREACHABLE"]]);
            database || (any(&[&["CONF_REFUSED", "NGINX_DIRECTIVE_INVALID"]]) && says(key))
        }
        "LUA_PATH_MISWRITTEN" => {
            any(&[&["PLUGIN_ELSEWHERE"]]) || (any(&[LOAD, &["CONF_REFUSED"]]) && says("cannot read"))
        }
        "PLUGIN_SERVER_MISSING" => {
            any(&[&["NO_HANDLER", "NO_SCHEMA"]])
                || (any(&[LOAD]) && (says("external plugin") || says("plugin info")))
                || (any(&[&["CONF_REFUSED"]]) && says("pluginserver"))
        }
        code if LAYERS[0].contains(&code) => any(&[&["CONF_REFUSED"]]),
        code if LAYERS[2].contains(&code) => any(&[SYMPTOMS, &["NOT_PREPARED", "CONF_REFUSED"]]),
        "DISK_FULL" | "PREFIX_NOT_WRITABLE" | "PREFIX_UNREADABLE" => {
            any(&[SYMPTOMS, &["NOT_PREPARED", "CONF_REFUSED", "PREPARED_NOT_RELOADED"]])
        }
        "WRONG_CONF" => any(&[
            SYMPTOMS,
            LOAD,
            &[
                "IN_USE_NOT_ENABLED",
                "CONF_NOT_PREPARED",
                "PREPARED_NOT_RELOADED",
                "CONF_NOT_IN_EFFECT",
                "NOT_PREPARED",
            ],
        ]),
        // A key other than the list of plugins affects only the plugins that its details name.
        "CONF_KEY_TWICE" if cause.subject.is_some() => {
            any(&[&["NO_HANDLER", "NO_SCHEMA"]]) && effect.subject.is_some() && names_it()
        }
        code if CONF.contains(&code) => {
            any(&[SYMPTOMS, &["CONF_NOT_PREPARED", "PREPARED_NOT_RELOADED"]])
                || (any(&[&["IN_USE_NOT_ENABLED", "NO_HANDLER", "NO_SCHEMA", "DECLARATIVE_CONFIG_INVALID"]])
                    && (names_it() || matches!(code, "PLUGINS_EMPTY" | "PLUGINS_OFF")))
        }
        "ENV_OVERRIDES_CONF" => {
            any(&[SYMPTOMS, &["IN_USE_NOT_ENABLED", "CONF_NOT_IN_EFFECT"]]) || (any(&[LOAD]) && names_it())
        }
        "NGINX_DIRECTIVE_INVALID" | "CONF_REFUSED" | "KONG_ENV_OWNER" => any(&[
            SYMPTOMS,
            &["CONF_NOT_PREPARED", "PREPARED_NOT_RELOADED", "CONF_NOT_IN_EFFECT", "NOT_PREPARED"],
        ]),
        "DATABASE_UNREACHABLE" | "DATABASE_NEEDS_BOOTSTRAP" => {
            any(&[SYMPTOMS, &["ADMIN_API_BROKEN", "CONF_NOT_PREPARED", "PREPARED_NOT_RELOADED"]])
        }
        "ORPHAN_WORKERS" => any(&[&["KONG_DOWN", "STALE_PID_FILE", "NGINX_DIRECTIVE_INVALID"]]),
        "STALE_PID_FILE" => any(&[&["KONG_DOWN"]]),
        "FILES_UNREADABLE" | "LINK_DANGLING" | "FILES_CHANGED" => any(&[SYMPTOMS]) || (same && any(&[LOAD])),
        "OLD_STYLE_PLUGIN" | "FILES_SHADOWED" => same && any(&[LOAD]),
        "LUA_PATH_LEAKED" => {
            cause.subject.is_some() && (any(&[SYMPTOMS]) || (cause.subject == effect.subject && any(&[LOAD])))
        }
        "MIGRATIONS_PENDING" | "DECLARATIVE_CONFIG_INVALID" => any(&[SYMPTOMS]),
        "IN_USE_NOT_ENABLED" => {
            any(&[SYMPTOMS, &["DECLARATIVE_CONFIG_INVALID", "CONF_NOT_PREPARED", "PREPARED_NOT_RELOADED"]])
                || (effect_code == "INIT_WORKER_FAILED" && effect.subject.is_none())
        }
        code if LOAD.contains(&code) => {
            any(&[SYMPTOMS, &["CONF_NOT_PREPARED", "PREPARED_NOT_RELOADED", "DECLARATIVE_CONFIG_INVALID"]])
                || (code != "ADMIN_API_BROKEN" && effect_code == "ADMIN_API_BROKEN")
        }
        "CONF_NOT_PREPARED" => any(&[&["IN_USE_NOT_ENABLED", "PREPARED_NOT_RELOADED", "CONF_NOT_IN_EFFECT"]]),
        "PREPARED_NOT_RELOADED" => any(&[&["STALE_ITERATOR"]]),
        "KONG_STOPPED" => any(&[&["ADMIN_API_UNREACHABLE", "NOT_READY"]]),
        "RELOAD_NOT_TAKEN" => any(&[&["NOT_READY", "PREPARED_NOT_RELOADED", "RESTART_WOULD_FAIL"]]),
        _ => false,
    }
}

fn layer(code: &str) -> usize {
    LAYERS.iter().position(|codes| codes.contains(&code)).unwrap_or(LAYERS.len())
}

/// Sorts causes before consequences, errors before warnings, and earlier layers before later ones.
pub fn ordered(mut findings: Vec<Finding>) -> Vec<Finding> {
    findings.sort_by(|a, b| layer(&a.code).cmp(&layer(&b.code)).then_with(|| a.subject.cmp(&b.subject)));
    let mut unique: Vec<Finding> = Vec::new();
    for finding in findings {
        if !unique
            .iter()
            .any(|f| (&f.code, &f.subject, &f.node) == (&finding.code, &finding.subject, &finding.node))
        {
            unique.push(finding);
        }
    }
    let mut findings = unique;
    // Start at the end: a finding that its consequences turn into an error turns its own cause into one too.
    for effect in (0..findings.len()).rev() {
        // Only an earlier finding can be a cause, so there are no cycles.
        let Some(cause) = (0..effect).find(|cause| explains(&findings[*cause], &findings[effect])) else {
            continue;
        };
        findings[effect].follows = Some(findings[cause].code.clone());
        if CONF.contains(&findings[cause].code.as_str()) && findings[effect].code == "NO_HANDLER" {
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
    let mended: Vec<String> = findings.iter().filter(|f| f.can_fix).map(|f| f.code.clone()).collect();
    let unasked: Vec<String> =
        findings.iter().filter(|f| f.can_fix && !f.asks).map(|f| f.code.clone()).collect();
    for finding in findings.iter_mut() {
        let Some(cause) = finding.follows.as_ref().filter(|cause| mended.contains(cause)) else { continue };
        if finding.repair.as_ref().is_some_and(|repair| *repair != Repair::Load) {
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
    let Some(blocker) = findings.iter().find(blocks).map(|f| f.code.clone()) else { return };
    for finding in findings.iter_mut() {
        if matches!(finding.repair, Some(Repair::Load | Repair::List { .. } | Repair::Lines(_))) {
            (finding.repair, finding.can_fix, finding.asks) = (None, false, false);
            finding.details.push(format!("--fix can repair this only after {blocker} is fixed"));
        }
    }
}

/// Whether an error with this code keeps Kong from loading any list of plugins.
fn is_in_the_way(code: &str) -> bool {
    let before = LAYERS.iter().position(|codes| codes.contains(&"WRONG_CONF")).unwrap_or_default();
    layer(code) < before
        || LOAD.contains(&code)
        || matches!(
            code,
            "NGINX_DIRECTIVE_INVALID"
                | "CONF_REFUSED"
                | "ENV_OVERRIDES_CONF"
                | "KONG_ENV_OWNER"
                | "DATABASE_UNREACHABLE"
                | "DATABASE_NEEDS_BOOTSTRAP"
                | "MIGRATIONS_PENDING"
                | "OLD_STYLE_PLUGIN"
                | "LUA_PATH_LEAKED"
                | "LUA_PATH_MISWRITTEN"
                | "PLUGIN_SERVER_MISSING"
                | "IN_USE_NOT_ENABLED"
                | "DECLARATIVE_CONFIG_INVALID"
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn codes(findings: Vec<Finding>) -> Vec<String> {
        ordered(findings).into_iter().map(|f| f.code).collect()
    }

    #[test]
    fn every_layer_names_a_code_once() {
        let all: Vec<&str> = LAYERS.iter().flat_map(|codes| codes.iter().copied()).collect();
        let unique: std::collections::BTreeSet<_> = all.iter().collect();
        assert_eq!(unique.len(), all.len());
        assert!(all.iter().all(|code| kctl_shared::codes::find(code).is_some()));
    }

    #[test]
    fn misspelt_key_causes_the_errors_of_its_plugins() {
        let typo =
            Finding::warning("CONF_KEY_UNKNOWN", "ignored").about("plugin").detail("`plugin = bundled,foo`");
        let used = Finding::error("IN_USE_NOT_ENABLED", "foo is in use").about("foo");
        let fails = Finding::error("RESTART_WOULD_FAIL", "would not");
        let found = ordered(vec![fails, used, typo]);
        let seen: Vec<_> =
            found.iter().map(|f| (f.code.as_str(), f.severity, f.follows.as_deref())).collect();
        assert_eq!(
            seen,
            [
                ("CONF_KEY_UNKNOWN", Severity::Error, None),
                ("IN_USE_NOT_ENABLED", Severity::Error, Some("CONF_KEY_UNKNOWN")),
                ("RESTART_WOULD_FAIL", Severity::Error, Some("CONF_KEY_UNKNOWN")),
            ]
        );
    }

    #[test]
    fn misspelt_key_without_consequences_comes_last() {
        let typo = Finding::warning("CONF_KEY_UNKNOWN", "ignored").about("log_levl");
        let syntax = Finding::error("PLUGIN_SYNTAX_ERROR", "does not compile").about("foo");
        assert_eq!(codes(vec![typo, syntax]), ["PLUGIN_SYNTAX_ERROR", "CONF_KEY_UNKNOWN"]);
    }

    #[test]
    fn unreadable_files_are_repaired_without_delisting_the_plugin() {
        let closed = Finding::error("FILES_UNREADABLE", "").about("foo").repair(Repair::Readable(Vec::new()));
        let drop = Repair::List { add: Vec::new(), remove: vec!["foo".into()] };
        let missing = Finding::error("NO_HANDLER", "").about("foo").repair(drop);
        let found = ordered(vec![missing, closed]);
        assert_eq!(found[0].code, "FILES_UNREADABLE");
        assert_eq!((found[1].follows.as_deref(), &found[1].repair), (Some("FILES_UNREADABLE"), &None));
    }

    #[test]
    fn pending_migrations_block_loading() {
        let pending = Finding::error("MIGRATIONS_PENDING", "").repair_if_allowed(Repair::Migrate);
        let edited = Finding::warning("CONF_NOT_PREPARED", "").repair(Repair::Load);
        let found = ordered(vec![edited, pending]);
        assert_eq!(found.iter().map(|f| f.can_fix).collect::<Vec<_>>(), [true, false]);
    }

    #[test]
    fn no_repair_is_offered_while_a_plugin_cannot_load() {
        let broken = Finding::error("PLUGIN_SYNTAX_ERROR", "").about("foo");
        let reload = Finding::error("RELOAD_NOT_TAKEN", "").repair(Repair::Load);
        assert!(ordered(vec![broken, reload]).iter().all(|f| !f.can_fix));
    }
}
