//! Lists the checks that passed.
#![deny(clippy::disallowed_methods)]

use kctl_node_agent::gateway::admin_api::Readiness;
use kctl_shared::codes::Code;
use kctl_shared::plural;

use super::causes::{CONF, DATABASE};
use super::facts::{ConfSource, State};
use super::{Facts, Finding};

/// One sentence for each check that passed.
pub fn passed(facts: &Facts, findings: &[Finding]) -> Vec<String> {
    let none = |codes: &[Code]| !findings.iter().any(|finding| codes.contains(&finding.code));
    let mut passed = Vec::new();
    let mut say = |is: bool, sentence: String| passed.extend(is.then_some(sentence));

    if let Some(Ok(version)) = &facts.version {
        say(true, format!("Kong's executable works (version {version})"));
    }

    let conf = facts.conf_name();
    let read = facts.rendered().is_some()
        && facts.conf_source != ConfSource::Environment
        && none(CONF)
        && none(&[
            Code::CONF_VALUE_CUT,
            Code::LUA_PATH_MISWRITTEN,
            Code::UNMANAGED_VALUE,
        ]);
    say(read, format!("Kong reads all of {conf} as intended"));

    let effect = [
        Code::WRONG_CONF,
        Code::ENV_OVERRIDES_CONF,
        Code::CONF_NOT_IN_EFFECT,
        Code::CONF_NOT_PREPARED,
        Code::PREPARED_NOT_RELOADED,
        Code::LUA_PATH_LEAKED,
        Code::NGINX_DIRECTIVE_INVALID,
    ];
    say(
        facts.prepared().is_some() && facts.conf().is_some() && none(&effect),
        "the prepared configuration matches the file".into(),
    );

    if let (Some(refused), Some(conf)) = (&facts.refused, facts.conf()) {
        let count = conf.names.iter().filter(|name| *name != "bundled").count();
        say(
            refused.is_empty()
                && facts.untested.is_none()
                && none(&[Code::PLUGINS_EMPTY, Code::PLUGINS_OFF]),
            format!(
                "the list of plugins loads in a scratch Kong ({count} besides the bundled ones)"
            ),
        );
    }
    say(
        facts.in_use().is_some() && none(&[Code::IN_USE_NOT_ENABLED, Code::STALE_ITERATOR]),
        "all plugins in use are enabled".into(),
    );

    let files = [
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
    say(
        !facts.plugins.is_empty()
            && facts.plugins.values().all(|f| !f.handlers.is_empty())
            && none(&files),
        "all plugin files exist exactly once, and Kong's workers can read them".into(),
    );

    let external = facts
        .servers
        .plugins
        .iter()
        .map(String::as_str)
        .collect::<Vec<_>>()
        .join(", ");
    say(
        !external.is_empty()
            && facts.is_running()
            && none(&[Code::PLUGIN_SERVER_MISSING, Code::PLUGIN_SERVER_DOWN]),
        format!("no plugin server is down (external plugins: {external})"),
    );

    say(
        facts.database.used
            && none(DATABASE)
            && none(&[Code::MIGRATIONS_PENDING, Code::MIGRATIONS_UNFINISHED])
            && facts.refused.is_some(),
        "the database answers and has all migrations".into(),
    );

    let processes = &facts.processes;
    let sound = processes.state == State::Running
        && processes.serving > 0
        && none(&[
            Code::RELOAD_NOT_TAKEN,
            Code::INIT_WORKER_FAILED,
            Code::OLD_WORKERS,
            Code::ORPHAN_WORKERS,
        ]);
    say(
        sound,
        format!(
            "Kong runs with {} of one configuration",
            plural::count(processes.serving, "worker")
        ),
    );
    say(facts.root().is_some(), "the Admin API answers".into());
    say(
        facts.api.readiness == Some(Readiness::Ready),
        "Kong reports that it is ready".into(),
    );
    let empty = matches!(&facts.api.readiness, Some(Readiness::NotReady(why)) if why.contains("no configuration"));
    say(empty, "Kong waits for its first configuration".into());
    passed
}
