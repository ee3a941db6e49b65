//! Checks what the running Kong reports in its APIs and its log.

use kctl_node_agent::gateway::admin_api::Readiness;
use kctl_node_agent::gateway::logs::kong_messages;
use kctl_node_agent::gateway::logs::subject::subject;
use kctl_node_agent::gateway::logs::uncaught::UncaughtError;
use kctl_shared::codes::Code;
use kctl_shared::plural;

use crate::facts::RecentLuaErrors;
use crate::{Facts, Finding, Repair};

pub fn check(facts: &Facts) -> Vec<Finding> {
    let mut found = Vec::new();
    if !facts.is_running() {
        return found;
    }
    found.extend(reload(facts));
    found.extend(workers(facts));
    found.extend(crashes(facts));
    // Without its database Kong fails all other checks, whatever its plugins do.
    let root_failure = facts.api.root.as_ref().and_then(|root| root.as_ref().err());
    let running_failure = if facts.api.root.is_some() {
        root_failure
    } else {
        facts.database.trouble.as_ref()
    };
    if let Some(outage) =
        running_failure.filter(|failure| failure.code == Code::DATABASE_UNREACHABLE)
    {
        found.extend(
            facts
                .database
                .trouble
                .is_none()
                .then(|| Finding::of(outage)),
        );
        return found;
    }
    found.extend(stale(facts));
    found.extend(facts.thrown.values().map(|thrown| throws(facts, thrown)));
    found.extend(admin(facts));
    found.extend(ready(facts));
    found
}

fn reload(facts: &Facts) -> Option<Finding> {
    let words = facts
        .log
        .refused
        .as_ref()
        .or(facts.log.emergency.as_ref())?;
    let code = kong_messages::load_failure_code(words, Code::RELOAD_NOT_TAKEN);
    let mut finding = Finding::error(
        Code::RELOAD_NOT_TAKEN,
        "Kong rejected the last reload and still runs the previous configuration",
    )
    .says(words)
    .fix(facts.then_load("fix the cause"))
    .repair(Repair::Load);
    if code != Code::RELOAD_NOT_TAKEN {
        finding = finding.detail(format!("the cause is {code}"));
    }
    Some(finding)
}

fn workers(facts: &Facts) -> Option<Finding> {
    let words = facts.log.worker_init.as_ref()?;
    if words.contains("is in use but not enabled") {
        let name = subject(words);
        let finding = Finding::error(
            Code::IN_USE_NOT_ENABLED,
            "a plugin is in use but not enabled, so all workers started with errors",
        );
        return Some(
            Finding {
                subject: name.clone(),
                ..finding
            }
            .says(words)
            .fix(facts.then_load(&format!("add it to {}", facts.setting(facts.key()))))
            .repair(match name {
                Some(name) => Repair::List {
                    add: vec![name],
                    remove: Vec::new(),
                },
                None => Repair::Load,
            }),
        );
    }

    let finding = Finding::error(
        Code::INIT_WORKER_FAILED,
        "init_worker of a plugin failed, so all workers started with errors",
    )
    .says(words)
    .fix(format!(
        "fix the plugin that Kong names and reload, or remove it from `{}`",
        facts.key()
    ));
    let finding = if loads_now(facts) {
        finding.repair(Repair::Load)
    } else {
        finding
    };
    Some(Finding {
        subject: subject(words),
        ..finding
    })
}

/// Whether the files on disk load by now, so that a reload is enough.
fn loads_now(facts: &Facts) -> bool {
    facts.refused.as_ref().is_some_and(Vec::is_empty)
}

/// Finds a node that no longer applies changes of plugin configurations.
fn stale(facts: &Facts) -> Option<Finding> {
    let root = facts.root();
    let missing: Vec<&str> = root.map_or_else(Vec::new, |root| {
        root.enabled
            .iter()
            .filter(|name| !root.available.contains_key(*name))
            .map(String::as_str)
            .collect()
    });
    if missing.is_empty() && (facts.log.stale.is_none() || root.is_some()) {
        return None;
    }
    let what = if missing.is_empty() {
        "a plugin".to_owned()
    } else {
        missing.join(", ")
    };
    let finding = Finding::error(
        Code::STALE_ITERATOR,
        format!(
            "this node ignores all changes of plugin configurations: {what} is in use but not loaded here"
        ),
    )
    .says(facts.log.stale.clone().unwrap_or_default())
    .detail("new or changed configurations of any plugin have no effect on this node")
    .fix(format!("enable {what} on this node, or delete the configurations that use it"));
    let listed = |name: &&str| {
        facts
            .conf()
            .is_some_and(|conf| conf.names.iter().any(|n| n == name))
    };
    let finding = if loads_now(facts) && missing.iter().all(listed) {
        finding.repair(Repair::Load)
    } else {
        finding
    };
    Some(match missing.as_slice() {
        [one] => finding.about(*one),
        _ => finding,
    })
}

fn throws(facts: &Facts, RecentLuaErrors { latest, count }: &RecentLuaErrors) -> Finding {
    let UncaughtError {
        plugin,
        file,
        line,
        words,
        ..
    } = latest;
    let errors = plural::count(count, "Lua error");
    let place = if file.is_empty() {
        String::new()
    } else {
        format!("{file}:{line}: ")
    };
    Finding::error(Code::PLUGIN_THROWS, format!("{plugin} threw {errors} in the last minute"))
        .about(plugin)
        .says(format!("{place}{words}"))
        .fix(facts.then_load(&format!(
            "if kctl manages {plugin}, undo its last change (kctl status names it); otherwise fix its code or configuration"
        )))
}

fn crashes(facts: &Facts) -> Option<Finding> {
    let last = facts.crashes.last()?;
    let workers = plural::count(facts.crashes.len(), "worker");
    let finding = Finding::error(
        Code::WORKERS_CRASH,
        format!("{workers} crashed in the last minute"),
    );
    Some(
        finding
            .says(format!("worker process {} exited {}", last.pid, last.how))
            .fix(Code::WORKERS_CRASH.todo()),
    )
}

fn admin(facts: &Facts) -> Option<Finding> {
    let failure = facts
        .api
        .root
        .as_ref()
        .and_then(|root| root.as_ref().err())
        .or(facts.api.status_failure.as_ref())?;

    let mut finding = match failure.code {
        Code::ADMIN_API_BROKEN => {
            Finding::error(failure.code.clone(), "every request to the Admin API fails with an internal error").fix(format!(
                "fix the api.lua that Kong names and reload, or remove the plugin from `{}`",
                facts.key()
            ))
        }
        Code::ADMIN_API_REFUSED => {
            Finding::warning(failure.code.clone(), "Kong's API requires credentials, so checks were skipped")
                .detail(&failure.message)
                .fix("pass a token (--admin-token-file FILE) or a client certificate (--admin-cert-file FILE --admin-key-file FILE)")
        }
        Code::ADMIN_API_UNTRUSTED => Finding::of(failure)
            .fix(facts.then_load("check the certificate's file and who listens there (ss -ltnp)")),
        Code::CERTIFICATE_INVALID => Finding::of(failure).fix("pass a certificate and its key as PEM files"),
        Code::ADMIN_TOKEN_UNREADABLE => Finding::of(failure).fix("put the token, and nothing else, into that file"),
        _ => Finding::of(failure).fix("compare admin_listen with the open ports: ss -ltnp"),
    };

    if failure.code == Code::ADMIN_API_BROKEN {
        let words = facts
            .log
            .runtime
            .clone()
            .unwrap_or_else(|| failure.message.clone());
        let tried = facts
            .refused
            .iter()
            .flatten()
            .find(|refused| refused.failure.code == failure.code);
        let name = tried.and_then(|refused| refused.plugin.clone());
        finding.subject = name.or_else(|| subject(&words));
        finding = if facts.log.runtime.is_some() {
            finding.says(words)
        } else {
            finding.because(failure)
        };
        if loads_now(facts) {
            finding = finding.repair(Repair::Load);
        }
    }
    Some(finding)
}

fn ready(facts: &Facts) -> Option<Finding> {
    let Some(Readiness::NotReady(reason)) = &facts.api.readiness else {
        return None;
    };
    if reason.contains("draining") {
        return Some(
            Finding::warning(
                Code::DRAINING,
                "the node is draining: load balancers with health checks send it no requests",
            )
            .fix(format!("to end draining: {}", facts.reload_command()))
            .repair_if_allowed(Repair::Load),
        );
    }
    // Normal for a node without a database that has no configuration yet.
    if reason.contains("no configuration available") {
        return None;
    }
    Some(
        Finding::error(
            Code::NOT_READY,
            "Kong reports that it is not ready, so load balancers with health checks send it no requests",
        )
        .says(reason)
        .detail("after a rejected reload Kong stays not ready until a reload succeeds")
        .fix(facts.then_load("fix the cause"))
        .repair(Repair::Load),
    )
}
