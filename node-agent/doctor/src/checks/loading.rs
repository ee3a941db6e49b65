//! Checks that the node would survive a restart: the plugin list in kong.conf loads and contains every plugin in use.

use std::collections::BTreeSet;

use kctl_node_agent::gateway::logs::subject::subject;
use kctl_shared::codes::Code;
use kctl_shared::plural;
use kctl_shared::spec::Failure;

use super::misplaced;
use crate::facts::{Files, LoadFailure};
use crate::origin::{Origin, origin};
use crate::{Facts, Finding, Repair, Severity};

pub fn check(facts: &Facts) -> Vec<Finding> {
    let mut found: Vec<Finding> = facts
        .refused
        .iter()
        .flatten()
        .map(|refused| plugin(facts, refused))
        .collect();
    if facts.refused.is_none() {
        found.extend(missing(facts));
    }
    found.extend(facts.untested.as_ref().map(untested));
    found.extend(in_use(facts));
    found.extend(declarative(facts));
    let fatal = found.iter().any(|f| f.severity == Severity::Error);
    if fatal && facts.is_running() {
        found.push(
            Finding::error(
                Code::RESTART_WOULD_FAIL,
                "Kong runs, but will NOT start again after a restart of this node",
            )
            .detail(
                "the running configuration was loaded before the problem appeared; Kong rejects any reload",
            )
            .fix("fix the cause before Kong is restarted"),
        );
    }
    found
}

/// A check that could not finish says nothing about the node, so it is only a warning.
fn untested(failure: &Failure) -> Finding {
    let message = format!(
        "kctl could not fully test whether the plugins load: {}",
        failure.message
    );
    Finding::warning(failure.code.clone(), message).fix(failure.code.todo())
}

/// The names that the next start loads.
fn listed(facts: &Facts) -> Option<BTreeSet<String>> {
    let conf = facts.conf().filter(|conf| conf.unmanaged.is_none());
    let names = match (origin(facts), conf, facts.prepared()) {
        (Origin::Environment | Origin::OtherConf(_), _, Some(prepared))
        | (_, None, Some(prepared)) => &prepared.names,
        (_, conf, _) => &conf?.names,
    };
    Some(facts.dialect.expanded(names))
}

fn plugin(facts: &Facts, refused: &LoadFailure) -> Finding {
    let failure = &refused.failure;
    let name = refused.plugin.as_deref();
    let shown = name.unwrap_or("a plugin");
    let files = name.and_then(|name| facts.plugins.get(name));
    let unread = failure.message.contains("cannot read");

    if (matches!(failure.code, Code::NO_HANDLER | Code::NO_SCHEMA) || unread)
        && let Some(miss) = name.and_then(|name| misplaced::miss(facts, name))
    {
        return miss.because(failure);
    }

    let message = match failure.code {
        Code::PLUGIN_SYNTAX_ERROR if unread => format!("Lua cannot read a file of {shown}"),
        Code::NO_HANDLER => format!("{shown} is enabled but not installed"),
        Code::NO_SCHEMA => format!("no configuration schema found for {shown}"),
        Code::PLUGIN_SYNTAX_ERROR => format!("a Lua file of {shown} does not compile"),
        Code::MISSING_DEPENDENCY => format!("{shown} requires a module that is not on this node"),
        Code::BAD_SCHEMA => format!("Kong rejects the schema of {shown}"),
        Code::BAD_PRIORITY => format!("the PRIORITY of {shown} is not a whole number"),
        Code::BAD_VERSION => format!("the VERSION of {shown} is not of the form x.y.z"),
        Code::INIT_WORKER_FAILED => format!("init_worker of {shown} fails"),
        Code::ADMIN_API_BROKEN => {
            format!("api.lua of {shown} fails and breaks the whole Admin API")
        }
        _ => "Kong cannot load the list of plugins".to_owned(),
    };

    let mut finding = Finding::error(failure.code.clone(), message).because(failure);
    finding.subject.clone_from(&refused.plugin);
    if let (Some(file), true) = (
        files.and_then(|f| f.handlers.first()),
        failure.code != Code::NO_HANDLER,
    ) {
        finding = finding.detail(format!(
            "its files: {}",
            file.parent().unwrap_or(file).display()
        ));
    }
    let incomplete = files
        .and_then(|f| f.incomplete.as_ref())
        .filter(|_| failure.code == Code::NO_HANDLER);
    if let Some((folder, names)) = incomplete {
        let holds = match names.as_slice() {
            [] => "exists but is empty, as after a bind mount of a missing folder".to_owned(),
            names => format!("contains {}, but no handler.lua", names.join(", ")),
        };
        finding = finding.detail(format!("{} {holds}", folder.display()));
    }

    if survives(facts, &failure.code) {
        finding.severity = Severity::Warning;
        finding = finding
            .detail("the running Kong has loaded it without errors; it failed only in a scratch Kong without a database");
    }

    let key = facts.key();
    finding = finding.fix(match failure.code {
        Code::NO_HANDLER => format!("install {shown}, or remove it from {}", facts.setting(key)),
        Code::NO_SCHEMA => {
            format!("add schema.lua beside its handler.lua, or remove {shown} from `{key}`")
        }
        Code::MISSING_DEPENDENCY => {
            "install the module on this node (or correct lua_package_path), then reload".to_owned()
        }
        _ if name.is_none() => "fix the error that Kong reports".to_owned(),
        _ => format!(
            "fix the error that Kong reports, or remove {shown} from {}",
            facts.setting(key)
        ),
    });

    let alike = files
        .and_then(|files| files.alike.as_ref())
        .filter(|_| failure.code == Code::NO_HANDLER);
    if let Some(alike) = alike {
        finding = finding.detail(format!(
            "`{}` is installed; if you mean that plugin, correct the name",
            alike.name
        ));
    }
    match name {
        Some(name) => dropped(facts, finding, name),
        None => finding,
    }
}

/// Whether the running Kong loaded the plugin although the scratch Kong could not: `init_worker` may need the database,
/// which a scratch Kong does not have.
fn survives(facts: &Facts, code: &Code) -> bool {
    matches!(code, Code::INIT_WORKER_FAILED | Code::ADMIN_API_BROKEN)
        && facts.database.used
        && facts.is_running()
        && facts.root().is_some()
        && facts.log.worker_init.is_none()
        && origin(facts) == Origin::Conf
}

/// Offers to remove the name from the list, unless the plugin is in use or that is unknown.
fn dropped(facts: &Facts, finding: Finding, name: &str) -> Finding {
    if finding.severity == Severity::Warning {
        return finding;
    }
    let by_conf = facts
        .conf()
        .is_some_and(|conf| conf.names.iter().any(|n| n == name));
    match facts.in_use() {
        _ if !by_conf => finding,
        Some(used) if used.contains(name) => finding.detail(format!(
            "{name} is in use, so removing it from the list would keep Kong from starting too"
        )),
        None if facts.database.used => {
            finding.detail("kctl could not find out whether it is in use")
        }
        used => {
            let repair = Repair::List {
                add: Vec::new(),
                remove: vec![name.to_owned()],
            };
            // Ask first if healthy workers still run the plugin, or if it may be in use.
            let serves = facts.is_loaded(name) && facts.log.worker_init.is_none();
            let unknown = used.is_none() && facts.is_running();
            let there =
                facts.plugins.get(name).is_some_and(Files::are_there) || facts.servers.are_used;
            if serves || unknown || there {
                finding.repair_if_allowed(repair)
            } else {
                finding.repair(repair)
            }
        }
    }
}

/// Finds missing plugins from the files alone, for when no scratch Kong could run.
fn missing(facts: &Facts) -> Vec<Finding> {
    let Some(listed) = listed(facts) else {
        return Vec::new();
    };
    let absent = |(name, files): (&String, &Files)| {
        if !listed.contains(name) || !files.closed.is_empty() || !files.dangling.is_empty() {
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
        let finding = Finding::error(code, message)
            .about(name)
            .detail("its files are neither on lua_package_path nor in the default places")
            .fix(format!(
                "install {name}, or remove it from {}",
                facts.setting(facts.key())
            ));
        Some(misplaced::miss(facts, name).unwrap_or_else(|| dropped(facts, finding, name)))
    };
    facts.plugins.iter().filter_map(absent).collect()
}

fn in_use(facts: &Facts) -> Vec<Finding> {
    let (Some(used), Some(listed)) = (facts.in_use(), listed(facts)) else {
        return Vec::new();
    };
    let bundled = listed.iter().any(|name| facts.dialect.has(name));
    let root = facts
        .root()
        .filter(|root| root.configured_plugins.is_some());
    let came = |name: &str| root.is_some_and(|root| root.has_untold(name, bundled));
    used.iter()
        .filter(|name| !listed.contains(*name) && !came(name))
        .map(|name| used_one(facts, name))
        .collect()
}

fn used_one(facts: &Facts, name: &str) -> Finding {
    let mut finding = Finding::error(
        Code::IN_USE_NOT_ENABLED,
        format!("{name} is in use but not enabled"),
    )
    .about(name);
    let list = match (origin(facts), facts.conf(), facts.prepared()) {
        (Origin::Environment | Origin::OtherConf(_), _, Some(prepared)) => {
            format!("Kong has `{} = {}`", facts.key(), prepared.names.join(","))
        }
        (_, Some(conf), _) => {
            format!(
                "`{} = {}` in {}",
                facts.key(),
                conf.names.join(","),
                facts.conf_name()
            )
        }
        _ => "the list does not contain it".to_owned(),
    };

    finding = match facts.api.uses.get(name).map(Vec::as_slice) {
        Some(uses @ [first, ..]) => {
            let more = if uses.len() > 1 {
                format!(" and {} more", uses.len() - 1)
            } else {
                String::new()
            };
            let count = plural::count(uses.len(), "configuration");
            let reference = plural::verb(uses.len(), "reference");
            finding.detail(format!("{count} {reference} it ({first}{more}); {list}"))
        }
        _ => finding.detail(format!("a configuration references it; {list}")),
    };
    if facts.is_running() {
        finding =
            finding.detail("Kong will NOT start again on this node, and it rejects every reload");
    }

    let there = facts.dialect.has(name)
        || facts.servers.plugins.contains(name)
        || facts
            .plugins
            .get(name)
            .is_some_and(|f| !f.handlers.is_empty() && !f.schemas.is_empty());
    let managed = facts.conf().is_some_and(|conf| conf.unmanaged.is_none());
    let add = format!("add {name} to {}", facts.setting(facts.key()));
    if let (false, Some(miss)) = (there, misplaced::misplaced(facts, name)) {
        return finding
            .detail(&miss.message)
            .fix(format!("{add}; {}", miss.fix));
    }
    if !there {
        return finding
            .detail(format!(
                "the files of {name} are not on this node's Lua path"
            ))
            .fix(format!(
                "install {name} here and add it to `{}`, or delete its configurations in Kong",
                facts.key()
            ));
    }

    if origin(facts) == Origin::Environment {
        return finding.fix(format!(
            "add {name} to KONG_PLUGINS where Kong is started, then restart Kong"
        ));
    }
    let finding = finding.fix(facts.then_load(&add));
    if managed {
        finding.repair(Repair::List {
            add: vec![name.to_owned()],
            remove: Vec::new(),
        })
    } else {
        finding
    }
}

fn declarative(facts: &Facts) -> Option<Finding> {
    let failure = facts.declarative.as_ref()?;
    let name = subject(&failure.message);
    if let (Some(name), true) = (name, failure.message.contains("not enabled")) {
        if facts.in_use().is_some_and(|used| used.contains(&name)) {
            return None;
        }
        let mut finding = used_one(facts, &name).because(failure);
        finding
            .details
            .retain(|d| !d.contains("configuration references it"));
        return Some(finding.detail("the declarative configuration refers to it"));
    }
    Some(
        Finding::error(
            Code::DECLARATIVE_CONFIG_INVALID,
            "Kong rejects the declarative configuration of this node",
        )
        .because(failure)
        .fix("correct the file that declarative_config names, then reload"),
    )
}
