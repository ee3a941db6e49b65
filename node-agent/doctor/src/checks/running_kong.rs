//! Checks what the running Kong reports in its APIs and its log: a rejected reload, errors and
//! crashes of workers, Lua errors of plugins, a failing Admin API, and readiness.
//!
//! In a finding, `says` quotes Kong, `fix` is the advice for the user, and `repair` is what
//! `kctl doctor --fix` does. `then_load` appends the advice to load kong.conf.

use kctl_kong::admin_api::KongReadiness;
use kctl_kong::logs::kong_messages;
use kctl_kong::logs::subject::find_plugin_name;
use kctl_kong::phrases;
use kctl_protocol::codes::Code;
use kctl_protocol::plural;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::UncaughtError;

use crate::facts::{DoctorFact, RecentLuaErrors};
use crate::{DoctorFacts, DoctorFinding, Repair};

pub fn check(facts: &DoctorFacts) -> Vec<DoctorFinding> {
    let mut findings = Vec::new();
    if !facts.is_running() {
        return findings;
    }
    findings.extend(check_last_reload(facts));
    findings.extend(check_worker_init(facts));
    findings.extend(check_crashes(facts));

    // Without its database Kong fails all other checks, whatever its plugins do.
    if let Some(outage) = find_database_outage(facts) {
        // If the doctor's own test of the database has failed, `checks/database.rs` reports that.
        if facts.database.failure.is_none() {
            findings.push(DoctorFinding::of(outage));
        }
        return findings;
    }

    findings.extend(check_plugins_iterator(facts));
    findings.extend(
        facts
            .lua_errors
            .values()
            .map(|errors| report_lua_errors(facts, errors)),
    );
    findings.extend(check_admin_api(facts));
    findings.extend(check_readiness(facts));
    findings
}

/// Finds out whether the running Kong lacks its database. Its Admin API knows best, if it has one.
fn find_database_outage(facts: &DoctorFacts) -> Option<&Failure> {
    let failure = match &facts.api.root {
        DoctorFact::NotTried => facts.database.failure.as_ref(),
        answer => answer.failure(),
    };
    failure.filter(|failure| failure.code == Code::DATABASE_UNREACHABLE)
}

fn check_last_reload(facts: &DoctorFacts) -> Option<DoctorFinding> {
    let logged_error = facts.log.load_error()?;
    // `load_failure_code` returns this general code if it recognizes no more specific cause.
    const UNKNOWN_CAUSE: Code = Code::RELOAD_NOT_TAKEN;
    let code = kong_messages::load_failure_code(&logged_error.as_str().into(), UNKNOWN_CAUSE);
    let mut finding = DoctorFinding::error(
        Code::RELOAD_NOT_TAKEN,
        "Kong rejected the last reload and still runs the previous configuration",
    )
    .says(logged_error)
    .fix(facts.then_load("fix the cause"))
    .repair(Repair::LoadConf);
    if code != UNKNOWN_CAUSE {
        finding = finding.detail(format!("the cause is {code}"));
    }
    Some(finding)
}

/// Finds workers that have started with an error.
fn check_worker_init(facts: &DoctorFacts) -> Option<DoctorFinding> {
    let logged_error = facts.log.worker_init.as_ref()?;
    if logged_error.contains(phrases::IN_USE_NOT_ENABLED) {
        return Some(report_worker_without_plugin(facts, logged_error));
    }

    let plugin = find_plugin_name(logged_error);
    let finding = DoctorFinding::error(
        Code::INIT_WORKER_FAILED,
        "init_worker of a plugin failed, so all workers started with errors",
    )
    .says(logged_error)
    .fix(facts.or_drop_plugin(
        "fix the plugin that Kong names and reload",
        plugin.as_deref(),
    ));
    let finding = offer_reload_if_plugins_load(facts, finding);
    Some(DoctorFinding {
        subject: plugin,
        ..finding
    })
}

/// A reload repairs an error of the running workers if the plugins on disk load by now. The doctor
/// has tested that in a temporary Kong.
fn offer_reload_if_plugins_load(facts: &DoctorFacts, finding: DoctorFinding) -> DoctorFinding {
    if facts.startup_test.has_passed() {
        finding.repair(Repair::LoadConf)
    } else {
        finding
    }
}

fn report_worker_without_plugin(facts: &DoctorFacts, logged_error: &str) -> DoctorFinding {
    let name = find_plugin_name(logged_error);
    let repair = match &name {
        Some(name) => Repair::EditPlugins {
            add: vec![name.clone()],
            remove: Vec::new(),
        },
        None => Repair::LoadConf,
    };
    let message = "a plugin is in use but not enabled, so all workers started with errors";
    let finding = DoctorFinding::error(Code::IN_USE_NOT_ENABLED, message)
        .says(logged_error)
        .fix(facts.then_load(&format!("add it to {}", facts.setting(facts.plugins_key()))))
        .repair(repair);
    DoctorFinding {
        subject: name,
        ..finding
    }
}

/// Finds a node that no longer applies changes of plugin configurations. Kong cannot rebuild its
/// plugins iterator while a plugin is in use that it has not loaded.
fn check_plugins_iterator(facts: &DoctorFacts) -> Option<DoctorFinding> {
    let Some(root) = facts.admin_root() else {
        // The logged error may be out of date, so it counts only if the Admin API gave no answer.
        let is_logged = facts.log.stale_iterator.is_some();
        return is_logged.then(|| report_stale_iterator(facts, &[]));
    };
    // The Admin API calls the plugins in use "enabled", and the loaded ones "available".
    let missing: Vec<&str> = root
        .enabled
        .iter()
        .filter(|name| !root.available.contains_key(*name))
        .map(String::as_str)
        .collect();
    if missing.is_empty() {
        return None;
    }
    Some(report_stale_iterator(facts, &missing))
}

/// `missing` has the plugins that are in use but not loaded, as far as their names are known.
fn report_stale_iterator(facts: &DoctorFacts, missing: &[&str]) -> DoctorFinding {
    let plugins = if missing.is_empty() {
        "a plugin".to_owned()
    } else {
        missing.join(", ")
    };
    let finding = DoctorFinding::error(
        Code::STALE_ITERATOR,
        format!(
            "this node ignores all changes of plugin configurations: {plugins} is in use but \
             not loaded here"
        ),
    )
    .says(facts.log.stale_iterator.clone().unwrap_or_default())
    .detail("new or changed configurations of any plugin have no effect on this node")
    .fix(format!(
        "enable {plugins} on this node, or delete the configurations that use it"
    ));
    // A reload loads only what kong.conf lists. If no name is known, it is offered anyway.
    let are_all_listed = missing.iter().all(|name| facts.is_in_conf(name));
    let finding = if are_all_listed {
        offer_reload_if_plugins_load(facts, finding)
    } else {
        finding
    };
    match missing {
        [one] => finding.about(*one),
        _ => finding,
    }
}

fn report_lua_errors(
    facts: &DoctorFacts,
    RecentLuaErrors { latest, count }: &RecentLuaErrors,
) -> DoctorFinding {
    let UncaughtError {
        plugin,
        file,
        line,
        message: words,
        ..
    } = latest;
    let errors = plural::count(count, "Lua error");
    let place = if file.is_empty() {
        String::new()
    } else {
        format!("{file}:{line}: ")
    };
    DoctorFinding::error(
        Code::PLUGIN_THROWS,
        format!("{plugin} threw {errors} in the last minute"),
    )
    .about(plugin)
    .says(format!("{place}{words}"))
    .fix(facts.then_load(&format!(
        "if kctl manages {plugin}, undo its last change (kctl status names it); otherwise \
         fix its code or configuration"
    )))
}

fn check_crashes(facts: &DoctorFacts) -> Option<DoctorFinding> {
    let last = facts.crashes.last()?;
    let workers = plural::count(facts.crashes.len(), "worker");
    let finding = DoctorFinding::error(
        Code::WORKERS_CRASH,
        format!("{workers} crashed in the last minute"),
    );
    Some(
        finding
            .says(format!("worker process {} exited {}", last.pid, last.cause))
            .fix(Code::WORKERS_CRASH.todo()),
    )
}

fn check_admin_api(facts: &DoctorFacts) -> Option<DoctorFinding> {
    // If the Admin API is fine or absent, the Status API may still have failed.
    let status_failure = facts.api.status_failure.as_ref();
    let failure = facts.api.root.failure().or(status_failure)?;

    let finding = match failure.code {
        Code::ADMIN_API_BROKEN => report_broken_admin_api(facts, failure),
        Code::ADMIN_API_REFUSED => {
            let message = "Kong's API requires credentials, so checks were skipped";
            let fix = "pass a token (--admin-token-file FILE) or a client certificate \
                 (--admin-cert-file FILE --admin-key-file FILE)";
            DoctorFinding::warning(failure.code.clone(), message)
                .detail(&failure.message)
                .fix(fix)
        }
        Code::ADMIN_API_UNTRUSTED => DoctorFinding::of(failure)
            .fix(facts.then_load("check the certificate's file and who listens there (ss -ltnp)")),
        Code::CERTIFICATE_INVALID => {
            DoctorFinding::of(failure).fix("pass a certificate and its key as PEM files")
        }
        Code::ADMIN_TOKEN_UNREADABLE => {
            DoctorFinding::of(failure).fix("put the token, and nothing else, into that file")
        }
        _ => DoctorFinding::of(failure).fix("compare admin_listen with the open ports: ss -ltnp"),
    };
    Some(finding)
}

/// Reports an Admin API that the `api.lua` of a plugin has broken.
fn report_broken_admin_api(facts: &DoctorFacts, failure: &Failure) -> DoctorFinding {
    let message = "every request to the Admin API fails with an internal error";
    let finding = DoctorFinding::error(failure.code.clone(), message)
        .fix(facts.or_drop_plugin("fix the api.lua that Kong names and reload", None));
    let mut finding = match &facts.log.runtime {
        Some(logged_error) => finding.says(logged_error),
        None => finding.because(failure),
    };

    // Take the plugin from the same failure in the temporary Kong, or else from the error's text.
    let mut load_failures = facts.startup_test.failures().iter();
    let error = facts.log.runtime.as_ref().unwrap_or(&failure.message);
    finding.subject = load_failures
        .find(|other| other.failure.code == failure.code)
        .and_then(|other| other.plugin.clone())
        .or_else(|| find_plugin_name(error));

    offer_reload_if_plugins_load(facts, finding)
}

fn check_readiness(facts: &DoctorFacts) -> Option<DoctorFinding> {
    let Some(KongReadiness::NotReady(reason)) = &facts.api.readiness else {
        return None;
    };
    if reason.contains(phrases::DRAINING) {
        return Some(
            DoctorFinding::warning(
                Code::DRAINING,
                "the node is draining: load balancers with health checks send it no requests",
            )
            .fix(format!("to end draining: {}", facts.reload_command()))
            .repair_with_consent(Repair::LoadConf),
        );
    }
    // Normal for a node without a database that has no configuration yet.
    if reason.contains(phrases::NO_CONFIGURATION) {
        return None;
    }
    Some(
        DoctorFinding::error(
            Code::NOT_READY,
            "Kong reports that it is not ready, so load balancers with health checks send it \
             no requests",
        )
        .says(reason)
        .detail("after a rejected reload Kong stays not ready until a reload succeeds")
        .fix(facts.then_load("fix the cause"))
        .repair(Repair::LoadConf),
    )
}
