//! Checks that the node would survive a restart: the plugin list in kong.conf loads and contains
//! every plugin in use.
//!
//! The main evidence is the startup test, which has started a scratch Kong, a second one in a
//! temporary prefix, with that list. Without its result, the check only looks for missing files. A
//! plugin is in use if one of Kong's plugin entities refers to it.
//!
//! The [`ConfOrigin`] says where the running Kong took its settings from: this kong.conf, another
//! file, or environment variables.
//!
//! In a finding, `fix` is the advice for the user, and `repair` is what `kctl doctor --fix` does.

mod in_use;

use std::collections::BTreeSet;

use kctl_kong::phrases;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use super::misplaced;
use crate::facts::{ConfFacts, LoadFailure, PluginFiles};
use crate::origin::{ConfOrigin, origin};
use crate::{DoctorFacts, DoctorFinding, Repair, Severity};

pub fn check(facts: &DoctorFacts) -> Vec<DoctorFinding> {
    let mut findings: Vec<DoctorFinding> = if facts.startup_test.has_result() {
        let failures = facts.startup_test.failures().iter();
        failures
            .map(|failure| report_load_failure(facts, failure))
            .collect()
    } else {
        find_missing_plugins(facts)
    };
    findings.extend(facts.startup_test.obstacle().map(report_untested));
    findings.extend(in_use::check_used_plugins(facts));
    findings.extend(in_use::check_declarative_config(facts));

    // Each of these errors keeps Kong from starting, so warn that a running one only seems fine.
    let has_error = findings
        .iter()
        .any(|finding| finding.severity == Severity::Error);
    if has_error && facts.is_running() {
        findings.push(
            DoctorFinding::error(
                Code::RESTART_WOULD_FAIL,
                "Kong runs, but will NOT start again after a restart of this node",
            )
            .detail(
                "the running configuration was loaded before the problem appeared; Kong \
                 rejects any reload",
            )
            .fix("fix the cause before Kong is restarted"),
        );
    }
    findings
}

/// A check that could not finish says nothing about the node, so it is only a warning.
fn report_untested(failure: &Failure) -> DoctorFinding {
    let message = format!(
        "kctl could not fully test whether the plugins load: {}",
        failure.message
    );
    DoctorFinding::warning(failure.code.clone(), message).fix(failure.code.todo())
}

/// The names that the next start loads.
fn next_start_plugins(facts: &DoctorFacts) -> Option<BTreeSet<String>> {
    let is_set_elsewhere = matches!(
        origin(facts),
        ConfOrigin::Environment | ConfOrigin::OtherConf(_)
    );
    // `prepared` is the output of the last `kong prepare`, which has seen all sources of settings.
    let names = match (conf_with_readable_list(facts), facts.prepared()) {
        (Some(_), Some(prepared)) if is_set_elsewhere => &prepared.plugin_names,
        (Some(conf), _) => &conf.plugin_names,
        (None, Some(prepared)) => &prepared.plugin_names,
        (None, None) => return None,
    };
    Some(facts.dialect.expand_bundled(names))
}

/// kong.conf, unless its text does not tell the plugins, as with a reference to a vault.
fn conf_with_readable_list(facts: &DoctorFacts) -> Option<&ConfFacts> {
    facts.conf().filter(|conf| conf.plugin_list_error.is_none())
}

/// Reports a plugin that the scratch Kong could not load.
fn report_load_failure(facts: &DoctorFacts, load_failure: &LoadFailure) -> DoctorFinding {
    let failure = &load_failure.failure;
    let name = load_failure.plugin.as_deref();
    let files = name.and_then(|name| facts.plugins.get(name));

    // If the files are elsewhere on the node, that is the better explanation.
    let lacks_file =
        matches!(failure.code, Code::NO_HANDLER | Code::NO_SCHEMA) || is_read_error(failure);
    if lacks_file
        && let Some(finding) = name.and_then(|name| misplaced::diagnose_listed_plugin(facts, name))
    {
        return finding.because(failure);
    }

    let mut finding =
        DoctorFinding::error(failure.code.clone(), describe_load_failure(load_failure))
            .because(failure)
            .fix(suggest_fix(facts, load_failure));
    finding.subject.clone_from(&load_failure.plugin);
    if let Some(files) = files {
        finding.details.extend(describe_files(files, &failure.code));
    }

    if fails_only_in_scratch(facts, &failure.code) {
        finding.severity = Severity::Warning;
        return finding.detail(
            "the running Kong has loaded it without errors; it failed only in a scratch Kong \
             without a database",
        );
    }
    match name {
        Some(name) => offer_removal(facts, finding, name),
        None => finding,
    }
}

fn is_read_error(failure: &Failure) -> bool {
    failure.message.contains(phrases::MODULE_UNREADABLE)
}

fn describe_load_failure(LoadFailure { plugin, failure }: &LoadFailure) -> String {
    let name = plugin.as_deref().unwrap_or("a plugin");
    match failure.code {
        Code::PLUGIN_SYNTAX_ERROR if is_read_error(failure) => {
            format!("Lua cannot read a file of {name}")
        }
        Code::NO_HANDLER => format!("{name} is enabled but not installed"),
        Code::NO_SCHEMA => format!("no configuration schema found for {name}"),
        Code::PLUGIN_SYNTAX_ERROR => format!("a Lua file of {name} does not compile"),
        Code::MISSING_DEPENDENCY => format!("{name} requires a module that is not on this node"),
        Code::BAD_SCHEMA => format!("Kong rejects the schema of {name}"),
        Code::BAD_PRIORITY => format!("the PRIORITY of {name} is not a whole number"),
        Code::BAD_VERSION => format!("the VERSION of {name} is not of the form x.y.z"),
        Code::INIT_WORKER_FAILED => format!("init_worker of {name} fails"),
        Code::ADMIN_API_BROKEN => {
            format!("api.lua of {name} fails and breaks the whole Admin API")
        }
        _ => "Kong cannot load the list of plugins".to_owned(),
    }
}

/// Tells where the plugin's files are or, if it has no handler, what is there instead.
fn describe_files(files: &PluginFiles, code: &Code) -> Vec<String> {
    let mut details = Vec::new();
    if *code != Code::NO_HANDLER {
        if let Some(file) = files.handlers.first() {
            details.push(format!(
                "its files: {}",
                file.parent().unwrap_or(file).display()
            ));
        }
        return details;
    }

    if let Some((folder, names)) = &files.folder_without_handler {
        let content = match names.as_slice() {
            [] => "exists but is empty, as after a bind mount of a missing folder".to_owned(),
            names => format!("contains {}, but no handler.lua", names.join(", ")),
        };
        details.push(format!("{} {content}", folder.display()));
    }
    if let Some(similar_name) = &files.similar_name {
        details.push(format!(
            "`{}` is installed; if you mean that plugin, correct the name",
            similar_name.name
        ));
    }
    details
}

fn suggest_fix(facts: &DoctorFacts, LoadFailure { plugin, failure }: &LoadFailure) -> String {
    let name = plugin.as_deref();
    match failure.code {
        Code::NO_HANDLER => facts.or_drop_plugin("install it", name),
        Code::NO_SCHEMA => facts.or_drop_plugin("add schema.lua beside its handler.lua", name),
        Code::MISSING_DEPENDENCY => {
            "install the module on this node (or correct lua_package_path), then reload".to_owned()
        }
        _ if name.is_none() => "fix the error that Kong reports".to_owned(),
        _ => facts.or_drop_plugin("fix the error that Kong reports", name),
    }
}

/// Whether the running Kong loaded the plugin although the scratch Kong could not: `init_worker`
/// may need the database, which a scratch Kong does not have.
fn fails_only_in_scratch(facts: &DoctorFacts, code: &Code) -> bool {
    let may_need_database =
        matches!(code, Code::INIT_WORKER_FAILED | Code::ADMIN_API_BROKEN) && facts.database.is_used;
    let has_admin_api_answered = facts.admin_root().is_some();
    let is_healthy = facts.is_running() && has_admin_api_answered && !has_worker_init_error(facts);
    // The running Kong is evidence only if it has the same settings as the scratch Kong.
    may_need_database && is_healthy && origin(facts) == ConfOrigin::Conf
}

/// Whether the log of the node's Kong shows an error in the `init_worker` phase.
fn has_worker_init_error(facts: &DoctorFacts) -> bool {
    facts.log.worker_init.is_some()
}

/// Offers to remove the name from the list, unless the plugin is in use or that is unknown.
fn offer_removal(facts: &DoctorFacts, finding: DoctorFinding, name: &str) -> DoctorFinding {
    if !facts.is_in_conf(name) {
        return finding;
    }
    match facts.in_use() {
        Some(used_plugins) if used_plugins.contains(name) => {
            return finding.detail(format!(
                "{name} is in use, so removing it from the list would keep Kong from starting too"
            ));
        }
        // The database may have configurations of it, and Kong would then not start without it.
        None if facts.database.is_used => {
            return finding.detail("kctl could not find out whether it is in use");
        }
        _ => {}
    }

    let repair = Repair::EditPlugins {
        add: Vec::new(),
        remove: vec![name.to_owned()],
    };
    if needs_consent_to_remove(facts, name) {
        finding.repair_with_consent(repair)
    } else {
        finding.repair(repair)
    }
}

/// Whether healthy workers still run the plugin, it may be in use, or the node may have it after
/// all, as Lua files or in a plugin server.
fn needs_consent_to_remove(facts: &DoctorFacts, name: &str) -> bool {
    let is_serving = facts.is_loaded(name) && !has_worker_init_error(facts);
    let is_use_unknown = facts.in_use().is_none() && facts.is_running();
    let may_be_installed =
        facts.plugins.get(name).is_some_and(PluginFiles::may_exist) || facts.servers.are_used;
    is_serving || is_use_unknown || may_be_installed
}

/// Finds missing plugins from the files alone, for when no scratch Kong could run.
fn find_missing_plugins(facts: &DoctorFacts) -> Vec<DoctorFinding> {
    let Some(listed) = next_start_plugins(facts) else {
        return Vec::new();
    };
    facts
        .plugins
        .iter()
        .filter(|(name, _)| listed.contains(*name))
        .filter_map(|(name, files)| check_files_exist(facts, name, files))
        .collect()
}

fn check_files_exist(
    facts: &DoctorFacts,
    name: &str,
    files: &PluginFiles,
) -> Option<DoctorFinding> {
    // `checks/files.rs` reports unreadable files and dangling links.
    if !files.unreadable.is_empty() || !files.dangling_links.is_empty() {
        return None;
    }
    let (code, message) = match (files.handlers.first(), files.schemas.first()) {
        (None, _) => (
            Code::NO_HANDLER,
            format!("{name} is enabled but not installed"),
        ),
        (_, None) => (
            Code::NO_SCHEMA,
            format!("no configuration schema found for {name}"),
        ),
        _ => return None,
    };
    let finding = DoctorFinding::error(code, message)
        .about(name)
        .detail("its files are neither on lua_package_path nor in the default places")
        .fix(facts.or_drop_plugin("install it", Some(name)));
    Some(
        misplaced::diagnose_listed_plugin(facts, name)
            .unwrap_or_else(|| offer_removal(facts, finding, name)),
    )
}
