//! Checks kong.conf itself: lines that Kong reads differently than the user meant.
//!
//! These are keys below a `[section]`, unknown or misspelt keys, repeated keys, and a list of
//! plugins that is malformed, empty or `off`. In a finding, `fix` is the advice for the user, and
//! `repair` is what `kctl doctor --fix` does.

mod ignored_lines;

use std::collections::BTreeSet;

use kctl_conf_editor::kong_conf::KongConf;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use strsim::damerau_levenshtein as distance;

use crate::facts::{ConfFacts, DoctorFact};
use crate::lines::SettingLine;
use crate::{DoctorFacts, DoctorFinding, LineEdit, Repair};

/// A key may be a misspelling of another if at most so many characters differ.
const MAX_TYPOS: usize = 2;
/// Each typo needs so many characters in the key, because short keys all resemble each other.
const CHARS_PER_TYPO: usize = 3;

pub fn check(facts: &DoctorFacts) -> Vec<DoctorFinding> {
    let conf = match &facts.conf {
        DoctorFact::NotTried => return Vec::new(),
        DoctorFact::Known(conf) => conf,
        DoctorFact::Failed(failure) => return vec![report_unusable_file(facts, failure)],
    };

    let mut findings = Vec::new();
    if let Some(failure) = &conf.plugin_list_error {
        // The text does not tell the list of plugins, as with a reference to a vault.
        findings.push(
            DoctorFinding::warning(failure.code.clone(), &failure.message)
                .detail("the doctor did not resolve or check its value")
                .fix("change the value where it is defined"),
        );
    }

    findings.extend(check_sections(facts, conf));
    findings.extend(ignored_lines::check_malformed_lines(facts, conf));
    findings.extend(check_unknown_keys(facts, conf));
    findings.extend(ignored_lines::check_duplicate_keys(facts, conf));
    findings.extend(check_plugin_list(facts, conf));
    findings
}

fn report_unusable_file(facts: &DoctorFacts, failure: &Failure) -> DoctorFinding {
    let path = facts.conf_path.display();
    let fix = match failure.code {
        Code::CONF_MISSING | Code::CONF_NOT_A_FILE | Code::CONF_IS_NGINX => {
            "pass the file that Kong is started with: --conf FILE".into()
        }
        Code::CONF_EMPTY => {
            format!(
                "restore {path}; the agent keeps copies under backup/ in its state \
                 directory"
            )
        }
        Code::CONF_UNREADABLE => "run this as root".into(),
        Code::CONF_UTF16 => format!("save {path} as UTF-8, then run the doctor again"),
        _ => format!("correct {path} as the message says"),
    };
    DoctorFinding::of(failure).fix(fix)
}

/// Keys below a `[section]`, which Kong does not see.
fn check_sections(facts: &DoctorFacts, conf: &ConfFacts) -> Option<DoctorFinding> {
    let headers: Vec<&SettingLine> = conf
        .lines
        .iter()
        .filter(|line| line.is_section_header())
        .collect();
    let first = headers.first()?;
    let hidden_lines: Vec<&SettingLine> = conf
        .lines
        .iter()
        .filter(|line| line.is_setting_in_section())
        .collect();
    if hidden_lines.is_empty() {
        return None;
    }

    let path = facts.conf_path.display();
    let keys = hidden_lines
        .iter()
        .map(|line| format!("{} (line {})", line.key, line.number))
        .collect::<Vec<_>>()
        .join(", ");
    let message = format!(
        "line {} of {path} starts a section, [{}], and Kong ignores all keys below it: {keys}",
        first.number,
        first.section.as_deref().unwrap_or_default()
    );
    let mut finding = DoctorFinding::warning(Code::CONF_SECTION, message)
        .fix(facts.then_load(&format!("delete line {} of {path}", first.number)))
        .repair_with_consent(Repair::EditLines(
            headers
                .iter()
                .map(|line| LineEdit::delete(line.number))
                .collect(),
        ));
    // Name the ignored plugins, so that their errors can be linked to this finding.
    for line in hidden_lines
        .iter()
        .filter(|line| line.key == facts.plugins_key())
    {
        finding = finding.detail(format!(
            "this includes `{} = {}`",
            facts.plugins_key(),
            line.value
        ));
    }
    Some(finding)
}

/// Keys that Kong does not know.
fn check_unknown_keys(facts: &DoctorFacts, conf: &ConfFacts) -> Vec<DoctorFinding> {
    // `ignored_lines` has reported these already.
    let reported_lines = list_malformed_lines(conf);
    let lines = conf
        .lines
        .iter()
        .filter(|line| line.section.is_none() && !reported_lines.contains(&line.number));

    // Kong's keys are known only if the doctor's dry run of `kong prepare` has succeeded.
    lines
        .filter_map(|line| match facts.dry_run.value() {
            Some(dry_run) => check_key_is_known(facts, conf, line, &dry_run.known_keys),
            None => check_misspelt_plugins_key(facts, conf, line),
        })
        .collect()
}

/// The numbers of the lines that look like settings, but that Kong does not read as such.
fn list_malformed_lines(conf: &ConfFacts) -> Vec<usize> {
    conf.text
        .iter()
        .flat_map(KongConf::ignored_settings)
        .flat_map(|ignored| ignored.lines)
        .collect()
}

fn check_key_is_known(
    facts: &DoctorFacts,
    conf: &ConfFacts,
    line: &SettingLine,
    known_keys: &BTreeSet<String>,
) -> Option<DoctorFinding> {
    let sets_nothing = line.key.is_empty() || line.value.is_empty();
    if sets_nothing || is_accepted_by_kong(&line.key, known_keys) {
        return None;
    }
    let intended_key = guess_intended_key(facts, &line.key, known_keys);
    Some(report_unknown_key(facts, conf, line, intended_key))
}

/// Reports a key that is one typo away from the key of the plugin list.
fn check_misspelt_plugins_key(
    facts: &DoctorFacts,
    conf: &ConfFacts,
    line: &SettingLine,
) -> Option<DoctorFinding> {
    let plugins_key = facts.plugins_key();
    if distance(&line.key, plugins_key) != 1 {
        return None;
    }
    let intended_key = Some(plugins_key.into());
    Some(report_unknown_key(facts, conf, line, intended_key))
}

/// The known key that is closest to `written`, if the two differ only by typos.
fn guess_intended_key(
    facts: &DoctorFacts,
    written: &str,
    known_keys: &BTreeSet<String>,
) -> Option<String> {
    let candidates = known_keys
        .iter()
        .map(String::as_str)
        .chain([facts.plugins_key(), "lua_package_path"]);
    let closest = candidates
        .map(|key| (distance(written, key), key))
        .filter(|(typos, key)| *typos <= MAX_TYPOS && *typos * CHARS_PER_TYPO <= key.len())
        .min();
    match closest {
        Some((_, key)) => Some(key.to_owned()),
        // Older versions of Kong listed the plugins under this key.
        None if written == "custom_plugins" => Some(facts.plugins_key().into()),
        None => None,
    }
}

fn is_accepted_by_kong(key: &str, known_keys: &BTreeSet<String>) -> bool {
    // After these prefixes, Kong accepts any name.
    let open_prefixes = ["nginx_", "pluginserver_", "vault_"];
    known_keys.contains(key) || open_prefixes.iter().any(|prefix| key.starts_with(prefix))
}

fn report_unknown_key(
    facts: &DoctorFacts,
    conf: &ConfFacts,
    line: &SettingLine,
    intended_key: Option<String>,
) -> DoctorFinding {
    let path = facts.conf_path.display();
    let message = format!(
        "Kong does not know the key `{}` (line {} of {path}) and ignores it",
        line.key, line.number
    );
    // A value may be a secret, unless it is the list of plugins.
    let shown_value = if intended_key.as_deref() == Some(facts.plugins_key()) {
        &line.value
    } else {
        "…"
    };
    let finding = DoctorFinding::warning(Code::CONF_KEY_UNKNOWN, message)
        .about(&line.key)
        .detail(format!("`{} = {shown_value}` has no effect", line.key));
    let Some(intended_key) = intended_key else {
        return finding.fix(format!("delete line {}, or correct its key", line.number));
    };

    // A list of plugins needs more than a new key: it must be merged with the one in effect.
    if intended_key == facts.plugins_key() {
        return super::wrong_list_key::with_correction(facts, conf, line, finding);
    }
    let repair = Repair::replace_line(line.number, format!("{intended_key} = {}", line.value));
    let finding = finding.fix(facts.then_load(&format!(
        "write `{intended_key}` in line {} of {path}",
        line.number
    )));
    // If the right key is set too, the user has to say which of the two counts.
    if conf.values.contains_key(&intended_key) {
        finding.repair_with_consent(repair)
    } else {
        finding.repair(repair)
    }
}

/// Checks the effective value of the plugin list.
fn check_plugin_list(facts: &DoctorFacts, conf: &ConfFacts) -> Option<DoctorFinding> {
    if conf.plugin_list_error.is_some() {
        return None;
    }
    let line = conf.line(facts.plugins_key())?;
    if let Some(list) = conf.text.as_ref().and_then(KongConf::misread_list) {
        return Some(ignored_lines::report_misread_list(facts, conf, &list));
    }

    // Old versions of Kong use another key, such as `custom_plugins`. The checks below do not apply
    // to it.
    if facts.plugins_key() != "plugins" {
        return None;
    }

    let place = format!("line {} of {}", line.number, facts.conf_path.display());
    if line.value.is_empty() {
        return Some(report_empty_list(facts, line, &place));
    }

    if line.names().first()? != "off" {
        return None;
    }
    let message = format!("`plugins` in {place} begins with `off`, so Kong loads no plugins");
    Some(
        DoctorFinding::warning(Code::PLUGINS_OFF, message)
            .fix(facts.then_load("remove `off` to load plugins")),
    )
}

fn report_empty_list(facts: &DoctorFacts, line: &SettingLine, place: &str) -> DoctorFinding {
    // Suggest the bundled plugins, and all others that are in use.
    let mut names: Vec<String> = vec!["bundled".into()];
    names.extend(
        facts
            .in_use()
            .into_iter()
            .flatten()
            .filter(|name| !facts.dialect.bundles(name))
            .cloned(),
    );
    let text = format!("plugins = {}", names.join(","));
    let message = format!("`plugins =` in {place} disables all plugins, even the bundled ones");
    DoctorFinding::error(Code::PLUGINS_EMPTY, message)
        .fix(facts.then_load(&format!("change it to `{text}`")))
        .repair_with_consent(Repair::replace_line(line.number, text))
}
