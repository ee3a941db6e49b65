//! Lists the checks that passed, for the doctor's output. A check has passed if its facts could be
//! gathered, and no finding has one of its codes.
//!
//! `dry_run` is the result of the doctor's own `kong prepare`, and `prepared` is the configuration
//! in Kong's real prefix. The startup test starts a scratch Kong, a temporary second one.
#![deny(clippy::disallowed_methods)]

use kctl_kong::admin_api::KongReadiness;
use kctl_kong::phrases;
use kctl_protocol::codes::Code;
use kctl_protocol::plural;

use super::causes::{CONF_LINES, DATABASE};
use super::facts::{ConfFacts, ConfSource};
use super::{DoctorFacts, DoctorFinding};

/// Kong reads a value of kong.conf differently than it was meant, or the doctor cannot tell.
const CONF_VALUES: &[Code] = &[
    Code::CONF_VALUE_CUT,
    Code::LUA_PATH_MISWRITTEN,
    Code::UNMANAGED_VALUE,
];
/// Kong does not run with the settings of kong.conf.
const NOT_IN_EFFECT: &[Code] = &[
    Code::WRONG_CONF,
    Code::ENV_OVERRIDES_CONF,
    Code::CONF_NOT_IN_EFFECT,
    Code::CONF_NOT_PREPARED,
    Code::PREPARED_NOT_RELOADED,
    Code::LUA_PATH_LEAKED,
    Code::NGINX_DIRECTIVE_INVALID,
];
const PLUGIN_FILES: &[Code] = &[
    Code::FILE_IS_FOLDER,
    Code::LINK_DANGLING,
    Code::NO_HANDLER,
    Code::NO_SCHEMA,
    Code::OLD_STYLE_PLUGIN,
    Code::PLUGIN_ELSEWHERE,
    Code::PLUGIN_MISNAMED,
    Code::FILES_CHANGED,
    Code::FILES_SHADOWED,
    Code::FILES_UNREADABLE,
];
const PLUGIN_SERVERS: &[Code] = &[Code::PLUGIN_SERVER_MISSING, Code::PLUGIN_SERVER_DOWN];
const MIGRATIONS: &[Code] = &[Code::MIGRATIONS_PENDING, Code::MIGRATIONS_UNFINISHED];
const WORKERS: &[Code] = &[
    Code::RELOAD_NOT_TAKEN,
    Code::INIT_WORKER_FAILED,
    Code::OLD_WORKERS,
    Code::ORPHAN_WORKERS,
];

/// One sentence for each check that passed.
pub fn list_passed_checks(facts: &DoctorFacts, findings: &[DoctorFinding]) -> Vec<String> {
    let mut sentences = describe_configuration(facts, findings);
    sentences.extend(describe_plugins(facts, findings));
    sentences.extend(describe_runtime(facts, findings));
    sentences
}

fn has_none(findings: &[DoctorFinding], codes: &[Code]) -> bool {
    !findings.iter().any(|finding| codes.contains(&finding.code))
}

fn describe_configuration(facts: &DoctorFacts, findings: &[DoctorFinding]) -> Vec<String> {
    let mut sentences = Vec::new();
    if let Some(version) = facts.version.value() {
        sentences.push(format!("Kong's executable works (version {version})"));
    }

    // A Kong that is configured only by variables has no file.
    let has_accepted_file =
        facts.dry_run.value().is_some() && facts.conf_source != ConfSource::Environment;
    if has_accepted_file && has_none(findings, CONF_LINES) && has_none(findings, CONF_VALUES) {
        let conf = facts.conf_name();
        sentences.push(format!("Kong reads all of {conf} as intended"));
    }

    if facts.prepared().is_some() && facts.conf().is_some() && has_none(findings, NOT_IN_EFFECT) {
        sentences.push("the prepared configuration matches the file".into());
    }
    sentences
}

fn describe_plugins(facts: &DoctorFacts, findings: &[DoctorFinding]) -> Vec<String> {
    let mut sentences = Vec::new();
    if let Some(conf) = facts.conf()
        && has_list_loaded(facts, conf)
        && has_none(findings, &[Code::PLUGINS_EMPTY, Code::PLUGINS_OFF])
    {
        let count = conf
            .plugin_names
            .iter()
            .filter(|name| *name != "bundled")
            .count();
        sentences.push(format!(
            "the list of plugins loads in a scratch Kong ({count} besides the bundled ones)"
        ));
    }

    if facts.in_use().is_some()
        && has_none(findings, &[Code::IN_USE_NOT_ENABLED, Code::STALE_ITERATOR])
    {
        sentences.push("all plugins in use are enabled".into());
    }

    let has_all_handlers = facts
        .plugins
        .values()
        .all(|files| !files.handlers.is_empty());
    if !facts.plugins.is_empty() && has_all_handlers && has_none(findings, PLUGIN_FILES) {
        sentences
            .push("all plugin files exist exactly once, and Kong's workers can read them".into());
    }

    let external = Vec::from_iter(facts.servers.plugins.iter().cloned()).join(", ");
    if !external.is_empty() && facts.is_running() && has_none(findings, PLUGIN_SERVERS) {
        sentences.push(format!(
            "no plugin server is down (external plugins: {external})"
        ));
    }
    sentences
}

/// Whether a scratch Kong has really loaded the list of plugins, with all checks.
fn has_list_loaded(facts: &DoctorFacts, conf: &ConfFacts) -> bool {
    // No scratch Kong runs with a list that cannot be read.
    if conf.plugin_list_error.is_some() {
        return false;
    }
    facts.startup_test.has_passed() && facts.startup_test.obstacle().is_none()
}

fn describe_runtime(facts: &DoctorFacts, findings: &[DoctorFinding]) -> Vec<String> {
    let mut sentences = Vec::new();
    // The database is checked right before the test that loads the plugins. So a result of that
    // test shows that the doctor got as far as the database.
    let was_database_checked = facts.database.is_used && facts.startup_test.has_result();
    if was_database_checked && has_none(findings, DATABASE) && has_none(findings, MIGRATIONS) {
        sentences.push("the database answers and has all migrations".into());
    }

    let workers = facts.processes.serving;
    if facts.is_running() && workers > 0 && has_none(findings, WORKERS) {
        sentences.push(format!(
            "Kong runs with {} of one configuration",
            plural::count(workers, "worker")
        ));
    }

    if facts.admin_root().is_some() {
        sentences.push("the Admin API answers".into());
    }
    match &facts.api.readiness {
        Some(KongReadiness::Ready) => sentences.push("Kong reports that it is ready".into()),
        Some(KongReadiness::NotReady(why)) if why.contains(phrases::NO_CONFIGURATION) => {
            sentences.push("Kong waits for its first configuration".into());
        }
        _ => {}
    }
    sentences
}
