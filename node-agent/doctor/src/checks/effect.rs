//! Checks that the settings of kong.conf are in effect.
//!
//! A setting takes two steps: `kong prepare` renders kong.conf into the prefix (the *prepared*
//! configuration), and a reload loads that. The checks find a file that Kong rejects, a change that
//! is stuck before either step, and settings that come from another file or from variables.
//!
//! `facts.dry_run` is the result of the doctor's own `kong prepare` with kong.conf, in a temporary
//! prefix. `Repair::LoadConf` makes `kctl doctor --fix` take both steps.

mod leaked_lua_path;

use std::collections::BTreeSet;

use kctl_kong::phrases;
use kctl_protocol::codes::Code;

use crate::facts::PreparedConf;
use crate::origin::{ConfDifference, ConfOrigin, difference, origin};
use crate::{DoctorFacts, DoctorFinding, Repair};

pub fn check(facts: &DoctorFacts) -> Vec<DoctorFinding> {
    let mut findings = Vec::new();
    findings.extend(check_conf_is_accepted(facts));
    findings.extend(check_prepared_is_accepted(facts));
    // How the prepared settings differ from kong.conf, and where they came from.
    let difference = difference(facts);
    findings.extend(match origin(facts) {
        ConfOrigin::Conf => None,
        ConfOrigin::OtherConf(other) => {
            Some(report_wrong_conf(facts, &difference, other.as_deref()))
        }
        ConfOrigin::EditedConf => Some(report_unprepared_changes(facts, &difference)),
        ConfOrigin::Environment => report_overrides(facts, &difference),
    });
    findings.extend(leaked_lua_path::check_leaked_lua_path(facts));
    findings.extend(check_reloaded(facts));
    findings
}

/// Finds a kong.conf that `kong prepare` rejects.
fn check_conf_is_accepted(facts: &DoctorFacts) -> Option<DoctorFinding> {
    // An unreadable file has its own finding.
    let _readable_conf = facts.conf()?;
    let failure = facts.dry_run.failure()?;
    let is_from_nginx =
        failure.message.contains("[emerg]") || failure.message.contains(phrases::UNKNOWN_DIRECTIVE);
    let code = match failure.code {
        // These are no fault of the file.
        Code::KONG_NOT_FOUND | Code::KONG_NOT_RUNNABLE | Code::KONG_HANGS => return None,
        Code::CONF_REFUSED if is_from_nginx => Code::NGINX_DIRECTIVE_INVALID,
        _ => failure.code.clone(),
    };
    Some(
        DoctorFinding::error(code, format!("Kong rejects {}", facts.conf_name()))
            .because(failure)
            .fix(facts.then_load("correct the file")),
    )
}

/// Finds an invalid setting that was corrected in kong.conf, but is still prepared.
fn check_prepared_is_accepted(facts: &DoctorFacts) -> Option<DoctorFinding> {
    let is_conf_accepted = facts.dry_run.value().is_some();
    if !is_conf_accepted {
        return None;
    }
    let error = facts.prepared()?.rejection.as_ref()?;
    let message =
        "the prepared configuration still has an invalid setting that kong.conf no longer contains";
    let detail =
        "`kong reload` keeps the setting, with or without `-c`, until `kong prepare` runs again";
    Some(
        DoctorFinding::error(Code::NGINX_DIRECTIVE_INVALID, message)
            .says(error)
            .detail(detail)
            .fix(facts.load_command())
            .repair(Repair::LoadConf),
    )
}

/// Reports a Kong that was started with another file: `other`, if that is known.
fn report_wrong_conf(
    facts: &DoctorFacts,
    difference: &ConfDifference,
    other: Option<&std::path::Path>,
) -> DoctorFinding {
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
    let finding = DoctorFinding::error(Code::WRONG_CONF, message);
    let keys = difference.keys();
    let finding = if keys.is_empty() {
        // If no setting differs, only the file's `prefix` can have pointed to another Kong.
        finding.detail("the file sets another `prefix`")
    } else {
        finding.detail(format!(
            "settings that differ from the running ones: {}",
            keys.join(", ")
        ))
    };
    let advice = match other {
        Some(other) => format!("kctl doctor --local --conf {}", other.display()),
        None => "pass the file that Kong was started with (--conf FILE)".to_owned(),
    };
    finding
        .fix(format!(
            "{advice}; or, if {path} is the right one: {}",
            facts.load_command()
        ))
        .repair_with_consent(Repair::LoadConf)
}

/// Reports a kong.conf that was edited after the last `kong prepare`.
fn report_unprepared_changes(facts: &DoctorFacts, difference: &ConfDifference) -> DoctorFinding {
    let message = format!(
        "{} has changes that Kong has not read yet: {}",
        facts.conf_name(),
        difference.keys().join(", ")
    );
    let mut finding = DoctorFinding::warning(Code::CONF_NOT_PREPARED, message)
        .detail("`kong reload` without `-c` does not read the file; the next restart does")
        .fix(facts.load_command());
    if let Some(conf) = facts.conf()
        && let Some(prepared) = facts.prepared()
    {
        let written = &conf.plugin_names;
        let prepared = &prepared.plugin_names;
        finding = add_names_only_in(finding, "not loaded yet", written, prepared);
        finding = add_names_only_in(finding, "still loaded", prepared, written);
    }
    // `keys_in_file` has the changed settings of the file besides the plugins and the Lua path.
    if difference.keys_in_file.is_empty() {
        finding.repair(Repair::LoadConf)
    } else {
        // Loading the file would also change other settings, such as ports or the database.
        finding.repair_with_consent(Repair::LoadConf)
    }
}

/// Adds the `names` that `others` lacks as a detail.
fn add_names_only_in(
    finding: DoctorFinding,
    what: &str,
    names: &[String],
    others: &[String],
) -> DoctorFinding {
    let names: BTreeSet<&str> = names
        .iter()
        .filter(|name| !others.contains(name))
        .map(String::as_str)
        .collect();
    if names.is_empty() {
        return finding;
    }
    finding.detail(format!("{what}: {}", Vec::from_iter(names).join(", ")))
}

/// Reports variables that override kong.conf. That is an error if they concern the plugins.
fn report_overrides(facts: &DoctorFacts, difference: &ConfDifference) -> Option<DoctorFinding> {
    if difference.plugins || difference.lua_path {
        report_plugin_override(facts, difference)
    } else {
        report_other_overrides(facts, difference)
    }
}

/// Reports a variable that overrides the list of plugins or the Lua path.
fn report_plugin_override(
    facts: &DoctorFacts,
    difference: &ConfDifference,
) -> Option<DoctorFinding> {
    let key = if difference.plugins {
        "KONG_PLUGINS"
    } else {
        "KONG_LUA_PACKAGE_PATH"
    };
    let conf = facts.conf()?;
    let prepared = facts.prepared()?;
    let mut finding = DoctorFinding::error(
        Code::ENV_OVERRIDES_CONF,
        format!(
            "{key} in Kong's environment overrides {}",
            facts.conf_name()
        ),
    );
    if difference.plugins {
        finding = finding.detail(format!(
            "the file has `{} = {}`, but Kong uses `{}`",
            facts.plugins_key(),
            conf.plugin_names.join(","),
            prepared.plugin_names.join(",")
        ));
    }

    // The doctor cannot always read the variables of the process that has started Kong.
    let is_variable_visible = facts.environment.contains_key(key);
    let evidence = if is_variable_visible {
        "the variable is set where Kong is started"
    } else {
        "the running value comes from neither the file nor Kong's defaults"
    };
    let fix = format!(
        "remove {key} from the container, unit or shell that starts Kong (or add the plugin \
         to it), then restart Kong"
    );
    Some(
        finding
            .detail(format!("{evidence}; editing the file has no effect"))
            .fix(fix),
    )
}

fn report_other_overrides(
    facts: &DoctorFacts,
    difference: &ConfDifference,
) -> Option<DoctorFinding> {
    let keys = Vec::from_iter(difference.keys_in_file.clone()).join(", ");
    if keys.is_empty() {
        return None;
    }
    let message = format!(
        "Kong runs with other values than {} sets: {keys}",
        facts.conf_name()
    );
    Some(
        DoctorFinding::warning(Code::CONF_NOT_IN_EFFECT, message)
            .detail("environment variables override them where Kong is started")
            .fix("change the variables there, or remove the lines from the file"),
    )
}

/// Finds a configuration that was prepared but never reloaded.
fn check_reloaded(facts: &DoctorFacts) -> Option<DoctorFinding> {
    let prepared = facts.prepared()?;
    // If the log has an error, a reload was tried and rejected, which is another finding.
    if !facts.is_running() || facts.log.reload_error.is_some() {
        return None;
    }
    if !differs_from_running_kong(facts, prepared) {
        return None;
    }
    let mut finding = DoctorFinding::warning(
        Code::PREPARED_NOT_RELOADED,
        "other plugins were prepared in the prefix, but Kong was not reloaded",
    );
    if let Some(names) = facts.running_plugin_list() {
        finding = finding.detail(format!(
            "Kong runs `{}`, and the next reload loads `{}`",
            names.join(","),
            prepared.plugin_names.join(",")
        ));
    }
    Some(finding.fix(facts.reload_command()).repair(Repair::LoadConf))
}

/// Whether Kong runs with other plugins or another Lua path than the prepared ones.
fn differs_from_running_kong(facts: &DoctorFacts, prepared: &PreparedConf) -> bool {
    // Both come from the Admin API's answer to `GET /`.
    let running_path = facts
        .admin_root()
        .and_then(|root| root.lua_package_path.as_ref());
    let running_names = facts.running_plugin_list();
    if running_path.is_none() && running_names.is_none() {
        // The only evidence left is whether the workers are older than the prepared files.
        return facts.processes.older_than_prepared;
    }

    let has_other_plugins = running_names.is_some_and(|names| {
        facts.dialect.expand_bundled(&names) != facts.dialect.expand_bundled(&prepared.plugin_names)
    });
    has_other_plugins || running_path.is_some_and(|path| *path != prepared.lua_path)
}
