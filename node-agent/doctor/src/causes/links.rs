//! Decides whether one of the doctor's findings explains another: by their codes, by the text of
//! Kong's error, or because both are about the same plugin.
//!
//! A finding's `subject` is the plugin, key or file that it is about. Its `repair` is what
//! `kctl doctor --fix` does.

use kctl_kong::phrases;
use kctl_protocol::codes::Code;

use super::groups::{
    CONF_LINES, DAMAGED_FILES, GENERAL_SYMPTOMS, LOAD_ERRORS, MISSING_FILES, PLUGIN_NOT_FOUND,
};
use super::rules::is_linked_by_rule;
use crate::{DoctorFinding, Repair};

/// Whether `cause` explains `effect`.
pub(super) fn explains(cause: &DoctorFinding, effect: &DoctorFinding) -> bool {
    // The plugin's files are outside the Lua path, and the cause's repair corrects that path.
    if effect.code == Code::PLUGIN_ELSEWHERE && repairs_lua_path(cause) {
        return true;
    }

    if repeats_key_other_than_plugins(cause) {
        // The rules below go by the code, and could not tell this from a repeated `plugins`.
        return is_hidden_by_repeated_key(cause, effect);
    }

    is_linked_by_rule(&cause.code, &effect.code)
        || is_linked_by_error_text(cause, effect)
        || is_linked_by_subject(cause, effect)
}

/// Whether the finding is about a key that kong.conf sets twice, other than `plugins`.
fn repeats_key_other_than_plugins(finding: &DoctorFinding) -> bool {
    // The finding about a repeated `plugins` has no subject.
    finding.code == Code::CONF_KEY_TWICE && finding.subject.is_some()
}

/// A second `lua_package_path` line overrides the first, so Kong misses the plugins on the first
/// path. `cause` lists those plugins. Returns whether `effect` says that one of them is missing.
fn is_hidden_by_repeated_key(cause: &DoctorFinding, effect: &DoctorFinding) -> bool {
    let names_missing_plugin = MISSING_FILES.contains(&effect.code) && effect.subject.is_some();
    names_missing_plugin && mentions_subject(cause, effect)
}

/// Kong cuts a value off at a `#`, which may be part of a password. The doctor offers a repair for
/// a cut value only if it is a `pg_` setting and the database has rejected the login.
fn has_broken_database_login(cut_value: &DoctorFinding) -> bool {
    cut_value.repair.is_some()
}

/// Whether `cause` is a wrong value in kong.conf, and the error in `effect` points to that value.
fn is_linked_by_error_text(cause: &DoctorFinding, effect: &DoctorFinding) -> bool {
    let is_load_error = LOAD_ERRORS.contains(&effect.code);
    match (&cause.code, &effect.code) {
        (Code::CONF_VALUE_CUT, Code::DATABASE_UNREACHABLE) => has_broken_database_login(cause),
        (Code::CONF_VALUE_CUT, Code::CONF_REFUSED | Code::NGINX_DIRECTIVE_INVALID) => {
            let key = cause.subject.as_deref().unwrap_or_default();
            kong_error_contains(effect, key)
        }
        (Code::LUA_PATH_MISWRITTEN, Code::CONF_REFUSED) => {
            kong_error_contains(effect, phrases::MODULE_UNREADABLE)
        }
        (Code::LUA_PATH_MISWRITTEN, _) if is_load_error => {
            kong_error_contains(effect, phrases::MODULE_UNREADABLE)
        }
        (Code::PLUGIN_SERVER_MISSING, Code::CONF_REFUSED) => {
            kong_error_contains(effect, "pluginserver")
        }
        (Code::PLUGIN_SERVER_MISSING, _) if is_load_error => {
            kong_error_contains(effect, phrases::EXTERNAL_PLUGIN)
                || kong_error_contains(effect, phrases::PLUGIN_INFO)
        }
        _ => false,
    }
}

/// Whether `cause` affects only certain plugins, and `effect` is an error of one of them.
fn is_linked_by_subject(cause: &DoctorFinding, effect: &DoctorFinding) -> bool {
    let is_load_error = LOAD_ERRORS.contains(&effect.code);
    // A finding without a subject may be about any plugin.
    let may_share_subject =
        cause.subject.is_none() || effect.subject.is_none() || cause.subject == effect.subject;

    match &cause.code {
        code if CONF_LINES.contains(code) => {
            PLUGIN_NOT_FOUND.contains(&effect.code) && mentions_subject(cause, effect)
        }
        Code::ENV_OVERRIDES_CONF => is_load_error && mentions_subject(cause, effect),
        code if DAMAGED_FILES.contains(code) => is_load_error && may_share_subject,
        Code::OLD_STYLE_PLUGIN | Code::FILES_SHADOWED => is_load_error && may_share_subject,
        Code::PLUGIN_SERVER_MISSING => effect.code == Code::PLUGIN_SERVER_DOWN && may_share_subject,
        // A shell's `LUA_PATH` matters only if Kong needs it to find a plugin, the subject.
        Code::LUA_PATH_LEAKED if cause.subject.is_some() => {
            GENERAL_SYMPTOMS.contains(&effect.code)
                || (is_load_error && cause.subject == effect.subject)
        }
        // A plugin that is configured but not enabled makes Kong's `init_worker` fail. But if that
        // failure names a plugin, the named one is at fault instead.
        Code::IN_USE_NOT_ENABLED => {
            effect.code == Code::INIT_WORKER_FAILED && effect.subject.is_none()
        }
        _ => false,
    }
}

/// Whether the text of `cause` names the subject of `effect`. Findings about lines of kong.conf
/// list the affected plugins in their details.
fn mentions_subject(cause: &DoctorFinding, effect: &DoctorFinding) -> bool {
    let Some(name) = effect.subject.as_deref() else {
        // An effect without a subject may be about any plugin, so it matches every cause.
        return true;
    };
    cause.message.contains(name) || cause.details.iter().any(|detail| detail.contains(name))
}

/// Whether Kong's own message in the finding contains `phrase`.
fn kong_error_contains(finding: &DoctorFinding, phrase: &str) -> bool {
    finding
        .kong_says
        .as_ref()
        .is_some_and(|message| message.contains(phrase))
}

/// Whether the finding's repair writes a `lua_package_path` line.
fn repairs_lua_path(finding: &DoctorFinding) -> bool {
    let Some(Repair::EditLines(edits)) = &finding.repair else {
        return false;
    };
    edits
        .iter()
        .filter_map(|edit| edit.new_text.as_ref())
        .any(|text| text.starts_with("lua_package_path"))
}
