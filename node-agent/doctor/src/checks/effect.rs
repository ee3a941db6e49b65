//! Checks that Kong runs the settings of kong.conf, and finds where different settings come from.

use std::collections::BTreeSet;

use kctl_shared::codes::Code;

use crate::origin::{Difference, Origin, difference, origin};
use crate::{Facts, Finding, Repair};

pub fn check(facts: &Facts) -> Vec<Finding> {
    let mut found = refused(facts);
    let difference = difference(facts);
    found.extend(match origin(facts) {
        Origin::Conf => None,
        Origin::OtherConf(other) => Some(wrong(facts, &difference, other.as_deref())),
        Origin::Unloaded => Some(unloaded(facts, &difference)),
        Origin::Environment => environment(facts, &difference),
    });
    found.extend(leaked(facts));
    found.extend(waiting(facts));
    found
}

/// Values that Kong rejects.
fn refused(facts: &Facts) -> Vec<Finding> {
    let mut found = Vec::new();
    if let Some(Err(failure)) = facts.rendered.as_ref().filter(|_| facts.conf().is_some()) {
        let injected =
            failure.message.contains("[emerg]") || failure.message.contains("unknown directive");
        let code = if injected && failure.code == Code::CONF_REFUSED {
            Code::NGINX_DIRECTIVE_INVALID
        } else {
            failure.code.clone()
        };
        if !matches!(
            code,
            Code::KONG_NOT_FOUND | Code::KONG_NOT_RUNNABLE | Code::KONG_HANGS
        ) {
            found.push(
                Finding::error(code, format!("Kong rejects {}", facts.conf_name()))
                    .because(failure)
                    .fix(facts.then_load("correct the file")),
            );
        }
    }

    let prepared = facts
        .prepared()
        .and_then(|prepared| prepared.refused.as_ref());
    if let (Some(words), true) = (prepared, facts.rendered().is_some()) {
        found.push(
            Finding::error(
                Code::NGINX_DIRECTIVE_INVALID,
                "the prepared configuration still has an invalid setting that kong.conf no longer contains",
            )
            .says(words)
            .detail("`kong reload` keeps the setting, with or without `-c`, until `kong prepare` runs again")
            .fix(facts.load_command())
            .repair(Repair::Load),
        );
    }
    found
}

fn wrong(facts: &Facts, difference: &Difference, other: Option<&std::path::Path>) -> Finding {
    let path = facts.conf_name();
    let message = match other {
        Some(other) => {
            format!(
                "Kong in {} runs with {}, not with {path}",
                facts.prefix.display(),
                other.display()
            )
        }
        None => format!(
            "Kong in {} was not prepared from {path}",
            facts.prefix.display()
        ),
    };
    let finding = Finding::error(Code::WRONG_CONF, message);
    let finding = match difference.keys() {
        keys if keys.is_empty() => finding.detail("the file sets another `prefix`"),
        keys => finding.detail(format!(
            "settings that differ from the running ones: {}",
            keys.join(", ")
        )),
    };
    let name_it = match other {
        Some(other) => format!("kctl doctor --local --conf {}", other.display()),
        None => "pass the file that Kong was started with (--conf FILE)".to_owned(),
    };
    finding
        .fix(format!(
            "{name_it}; or, if {path} is the right one: {}",
            facts.load_command()
        ))
        .repair_if_allowed(Repair::Load)
}

fn unloaded(facts: &Facts, difference: &Difference) -> Finding {
    let message = format!(
        "{} has changes that Kong has not read yet: {}",
        facts.conf_name(),
        difference.keys().join(", ")
    );
    let mut finding = Finding::warning(Code::CONF_NOT_PREPARED, message)
        .detail("`kong reload` without `-c` does not read the file; the next restart does")
        .fix(facts.load_command());
    if let (Some(conf), Some(prepared)) = (facts.conf(), facts.prepared()) {
        finding = only_in(finding, "not loaded yet", &conf.names, &prepared.names);
        finding = only_in(finding, "still loaded", &prepared.names, &conf.names);
    }
    let ours_only = difference.contradicted.is_empty();
    // Loading the file would also change other settings, such as ports or the database. Ask first.
    if ours_only {
        finding.repair(Repair::Load)
    } else {
        finding.repair_if_allowed(Repair::Load)
    }
}

/// Adds the `names` that `others` lacks as a detail.
fn only_in(finding: Finding, what: &str, names: &[String], others: &[String]) -> Finding {
    let names: BTreeSet<&str> = names
        .iter()
        .filter(|n| !others.contains(n))
        .map(String::as_str)
        .collect();
    if names.is_empty() {
        return finding;
    }
    finding.detail(format!("{what}: {}", Vec::from_iter(names).join(", ")))
}

fn environment(facts: &Facts, difference: &Difference) -> Option<Finding> {
    if difference.plugins || difference.lua_path {
        let key = if difference.plugins {
            "KONG_PLUGINS"
        } else {
            "KONG_LUA_PACKAGE_PATH"
        };
        let conf = facts.conf()?;
        let prepared = facts.prepared()?;
        let mut finding = Finding::error(
            Code::ENV_OVERRIDES_CONF,
            format!(
                "{key} in Kong's environment overrides {}",
                facts.conf_name()
            ),
        );
        if difference.plugins {
            finding = finding.detail(format!(
                "the file has `{} = {}`, but Kong uses `{}`",
                facts.key(),
                conf.names.join(","),
                prepared.names.join(",")
            ));
        }

        let seen = facts.environment.contains_key(key);
        let proof = if seen {
            "the variable is set where Kong is started"
        } else {
            "the running value comes from neither the file nor Kong's defaults"
        };
        return Some(finding.detail(format!("{proof}; editing the file has no effect")).fix(format!(
            "remove {key} from the container, unit or shell that starts Kong (or add the plugin to it), then restart Kong"
        )));
    }

    let keys = difference
        .contradicted
        .iter()
        .cloned()
        .collect::<Vec<_>>()
        .join(", ");
    (!keys.is_empty()).then(|| {
        let message = format!(
            "Kong runs with other values than {} sets: {keys}",
            facts.conf_name()
        );
        Finding::warning(Code::CONF_NOT_IN_EFFECT, message)
            .detail("environment variables override them where Kong is started")
            .fix("change the variables there, or remove the lines from the file")
    })
}

fn leaked(facts: &Facts) -> Option<Finding> {
    let tail = facts.prepared()?.leaked.join(";");
    if tail.is_empty() {
        return None;
    }

    if let Some((name, directory)) = only_there(facts, &tail) {
        let sentence = format!(
            "Kong finds {name} only through the LUA_PATH of the shell that last ran a `kong` command"
        );
        return Some(
            Finding::error(Code::LUA_PATH_LEAKED, sentence)
                .about(name)
                .detail(format!("its files are in {directory}, which only {tail} covers; the next `kong` command without that LUA_PATH loses them"))
                .fix(format!(
                    "add {tail} to lua_package_path in {}, then without LUA_PATH: {}",
                    facts.conf_name(),
                    facts.load_command()
                )),
        );
    }

    Some(
        Finding::warning(
            Code::LUA_PATH_LEAKED,
            "Kong's Lua path contains the LUA_PATH of a shell that ran a `kong` command",
        )
        .detail(format!(
            "it adds {tail}; the next `kong` command without that LUA_PATH removes it again"
        ))
        .fix(format!(
            "add the entries you need to lua_package_path, then without LUA_PATH: {}",
            facts.load_command()
        ))
        .repair_if_allowed(Repair::Load),
    )
}

/// A plugin that the next start will not find, because only the stray `LUA_PATH` leads to its files; and their folder.
fn only_there<'a>(facts: &'a Facts, tail: &str) -> Option<(&'a str, String)> {
    let refused = facts
        .refused
        .iter()
        .flatten()
        .filter(|r| r.failure.code == Code::NO_HANDLER);
    let file = |name: &str| facts.plugins.get(name)?.handlers.first().cloned();
    let roots: Vec<&str> = tail
        .split(';')
        .filter_map(|e| e.split_once('?'))
        .map(|(root, _)| root)
        .collect();
    refused
        .filter_map(|r| r.plugin.as_deref())
        .find_map(|name| {
            let file = file(name)?;
            let through = roots
                .iter()
                .any(|root| !root.is_empty() && file.starts_with(root));
            through.then(|| (name, file.parent().unwrap_or(&file).display().to_string()))
        })
}

/// Finds a configuration that was prepared but never reloaded.
fn waiting(facts: &Facts) -> Option<Finding> {
    let prepared = facts.prepared()?;
    let root = facts.root();
    if !facts.is_running() || facts.log.refused.is_some() {
        return None;
    }
    let asked = root.and_then(|root| {
        let plugins = facts
            .told()
            .map(|names| facts.dialect.expanded(&names) != facts.dialect.expanded(&prepared.names));
        let path = root
            .lua_package_path
            .as_ref()
            .map(|path| *path != prepared.lua_path);
        plugins
            .or(path)
            .map(|_| plugins == Some(true) || path == Some(true))
    });
    let differs = asked.unwrap_or(facts.processes.older_than_prepared);
    if !differs {
        return None;
    }
    let mut finding = Finding::warning(
        Code::PREPARED_NOT_RELOADED,
        "other plugins were prepared in the prefix, but Kong was not reloaded",
    );
    if let Some(names) = facts.told() {
        finding = finding.detail(format!(
            "Kong runs `{}`, and the next reload loads `{}`",
            names.join(","),
            prepared.names.join(",")
        ));
    }
    Some(finding.fix(facts.reload_command()).repair(Repair::Load))
}
