//! Finds plugins that are in use, because a configuration in Kong refers to them, but that are
//! missing in the list of plugins. Kong does not start or reload like that.
//!
//! In a finding, `fix` is the advice for the user, and `repair` is what `kctl doctor --fix` does.

use kctl_kong::logs::subject::find_plugin_name;
use kctl_kong::phrases;
use kctl_protocol::codes::Code;
use kctl_protocol::plural;

use super::{conf_with_readable_list, next_start_plugins};
use crate::checks::misplaced;
use crate::origin::{ConfOrigin, origin};
use crate::{DoctorFacts, DoctorFinding, Repair};

/// Finds plugins that a configuration uses, but that the next start would not load.
pub(super) fn check_used_plugins(facts: &DoctorFacts) -> Vec<DoctorFinding> {
    let (Some(used), Some(listed)) = (facts.in_use(), next_start_plugins(facts)) else {
        return Vec::new();
    };
    let lists_bundled = listed.iter().any(|name| facts.dialect.bundles(name));
    used.iter()
        .filter(|name| !listed.contains(*name) && !is_loaded_implicitly(facts, name, lists_bundled))
        .map(|name| report_not_enabled(facts, name, Some(describe_uses(facts, name))))
        .collect()
}

/// Whether the running Kong loads a plugin that its list does not name, such as a bundled one that
/// kctl does not know. `lists_bundled` says that the next start loads bundled plugins too.
fn is_loaded_implicitly(facts: &DoctorFacts, name: &str, lists_bundled: bool) -> bool {
    let Some(root) = facts.admin_root() else {
        return false;
    };
    // If Kong does not report its `plugins` setting, `loads_implicitly` could only guess.
    root.configured_plugins.is_some() && root.loads_implicitly(name, lists_bundled)
}

/// Quotes the list of plugins from kong.conf. If Kong takes its list from a variable or another
/// file, quotes the list that the last `kong prepare` has written.
fn describe_list(facts: &DoctorFacts) -> String {
    match (origin(facts), facts.conf(), facts.prepared()) {
        (ConfOrigin::Environment | ConfOrigin::OtherConf(_), _, Some(prepared)) => {
            format!(
                "Kong has `{} = {}`",
                facts.plugins_key(),
                prepared.plugin_names.join(",")
            )
        }
        (_, Some(conf), _) => {
            format!(
                "`{} = {}` in {}",
                facts.plugins_key(),
                conf.plugin_names.join(","),
                facts.conf_name()
            )
        }
        _ => "the list does not contain it".to_owned(),
    }
}

/// Tells which configurations use the plugin, and what the list has instead.
fn describe_uses(facts: &DoctorFacts, name: &str) -> String {
    let list = describe_list(facts);
    match facts.api.uses.get(name).map(Vec::as_slice) {
        Some(uses @ [first, ..]) => {
            let more = if uses.len() > 1 {
                format!(" and {} more", uses.len() - 1)
            } else {
                String::new()
            };
            let count = plural::count(uses.len(), "configuration");
            let reference = plural::verb(uses.len(), "reference");
            format!("{count} {reference} it ({first}{more}); {list}")
        }
        _ => format!("a configuration references it; {list}"),
    }
}

/// Reports a plugin that is in use but not listed. `uses` describes the configurations that
/// reference it.
fn report_not_enabled(facts: &DoctorFacts, name: &str, uses: Option<String>) -> DoctorFinding {
    let message = format!("{name} is in use but not enabled");
    let mut finding = DoctorFinding::error(Code::IN_USE_NOT_ENABLED, message).about(name);
    finding.details.extend(uses);
    if facts.is_running() {
        finding =
            finding.detail("Kong will NOT start again on this node, and it rejects every reload");
    }

    if is_installed(facts, name) {
        advise_listing(facts, finding, name)
    } else {
        advise_installing(facts, finding, name)
    }
}

fn is_installed(facts: &DoctorFacts, name: &str) -> bool {
    if facts.dialect.bundles(name) || facts.servers.plugins.contains(name) {
        return true;
    }
    let files = facts.plugins.get(name);
    files.is_some_and(|files| !files.handlers.is_empty() && !files.schemas.is_empty())
}

fn advise_installing(facts: &DoctorFacts, finding: DoctorFinding, name: &str) -> DoctorFinding {
    // The node may have the files in a place where Lua does not look.
    if let Some(misplaced) = misplaced::diagnose_files(facts, name) {
        let fix = format!("{}; {}", describe_addition(facts, name), misplaced.fix);
        return finding.detail(&misplaced.message).fix(fix);
    }
    finding
        .detail(format!(
            "the files of {name} are not on this node's Lua path"
        ))
        .fix(format!(
            "install {name} here and add it to `{}`, or delete its configurations in Kong",
            facts.plugins_key()
        ))
}

fn describe_addition(facts: &DoctorFacts, name: &str) -> String {
    format!("add {name} to {}", facts.setting(facts.plugins_key()))
}

fn advise_listing(facts: &DoctorFacts, finding: DoctorFinding, name: &str) -> DoctorFinding {
    if origin(facts) == ConfOrigin::Environment {
        return finding.fix(format!(
            "add {name} to KONG_PLUGINS where Kong is started, then restart Kong"
        ));
    }
    let finding = finding.fix(facts.then_load(&describe_addition(facts, name)));
    if conf_with_readable_list(facts).is_some() {
        finding.repair(Repair::EditPlugins {
            add: vec![name.to_owned()],
            remove: Vec::new(),
        })
    } else {
        finding
    }
}

/// Reports why Kong rejects the declarative file: for an unlisted plugin, or for another reason.
pub(super) fn check_declarative_config(facts: &DoctorFacts) -> Option<DoctorFinding> {
    let failure = facts.declarative_error.as_ref()?;
    if let Some(name) = find_plugin_name(&failure.message)
        && failure.message.contains(phrases::NOT_ENABLED)
    {
        // Do not repeat a finding of `check_used_plugins`.
        if facts.in_use().is_some_and(|used| used.contains(&name)) {
            return None;
        }
        let finding = report_not_enabled(facts, &name, None).because(failure);
        return Some(finding.detail("the declarative configuration refers to it"));
    }
    Some(
        DoctorFinding::error(
            Code::DECLARATIVE_CONFIG_INVALID,
            "Kong rejects the declarative configuration of this node",
        )
        .because(failure)
        .fix("correct the file that declarative_config names, then reload"),
    )
}
