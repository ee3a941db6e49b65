//! Lists the checks that passed.
#![deny(clippy::disallowed_methods)]

use kctl_node_agent::gateway::admin_api::Readiness;
use kctl_shared::plural;

use super::facts::{ConfSource, State};
use super::{Facts, Finding};

/// One sentence for each check that passed.
pub fn passed(facts: &Facts, findings: &[Finding]) -> Vec<String> {
    let none =
        |prefixes: &[&str]| !findings.iter().any(|f| prefixes.iter().any(|p| f.code.as_str().starts_with(p)));
    let mut passed = Vec::new();
    let mut say = |is: bool, sentence: String| passed.extend(is.then_some(sentence));

    if let Some(Ok(version)) = &facts.version {
        say(true, format!("Kong's executable works (version {version})"));
    }

    let conf = facts.conf_name();
    let read = facts.rendered().is_some()
        && facts.conf_source != ConfSource::Environment
        && none(&[
            "CONF_KEY_",
            "CONF_SECTION",
            "CONF_VALUE_",
            "LUA_PATH_MISWRITTEN",
            "PLUGINS_",
            "UNMANAGED",
        ]);
    say(read, format!("Kong reads all of {conf} as intended"));

    let effect =
        ["WRONG_CONF", "ENV_OVERRIDES_", "CONF_NOT_", "PREPARED_NOT_", "LUA_PATH_LEAKED", "NGINX_DIRECTIVE_"];
    say(
        facts.armed().is_some() && facts.conf().is_some() && none(&effect),
        "the prepared configuration matches the file".into(),
    );

    if let (Some(refused), Some(conf)) = (&facts.refused, facts.conf()) {
        let count = conf.names.iter().filter(|name| *name != "bundled").count();
        say(
            refused.is_empty() && facts.untested.is_none() && none(&["PLUGINS_EMPTY", "PLUGINS_OFF"]),
            format!("the list of plugins loads in a scratch Kong ({count} besides the bundled ones)"),
        );
    }
    say(
        facts.in_use().is_some() && none(&["IN_USE", "STALE_ITERATOR"]),
        "all plugins in use are enabled".into(),
    );

    let files =
        ["FILE", "LINK_", "NO_HANDLER", "NO_SCHEMA", "OLD_STYLE_", "PLUGIN_ELSEWHERE", "PLUGIN_MISNAMED"];
    say(
        !facts.plugins.is_empty() && facts.plugins.values().all(|f| !f.handlers.is_empty()) && none(&files),
        "all plugin files exist exactly once, and Kong's workers can read them".into(),
    );

    let external = facts.servers.plugins.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
    say(
        !external.is_empty() && facts.is_running() && none(&["PLUGIN_SERVER_"]),
        format!("no plugin server is down (external plugins: {external})"),
    );

    say(
        facts.database.used && none(&["DATABASE_", "MIGRATIONS_"]) && facts.refused.is_some(),
        "the database answers and has all migrations".into(),
    );

    let processes = &facts.processes;
    let sound = processes.state == State::Running
        && processes.serving > 0
        && none(&["RELOAD_NOT_", "INIT_WORKER_", "OLD_WORKERS", "ORPHAN"]);
    say(sound, format!("Kong runs with {} of one configuration", plural::count(processes.serving, "worker")));
    say(facts.root().is_some(), "the Admin API answers".into());
    say(facts.api.readiness == Some(Readiness::Ready), "Kong reports that it is ready".into());
    let empty =
        matches!(&facts.api.readiness, Some(Readiness::NotReady(why)) if why.contains("no configuration"));
    say(empty, "Kong waits for its first configuration".into());
    passed
}
