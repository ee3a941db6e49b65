//! Says what kctl's checks on traffic cannot see in this Kong's access log, and words the [`cure`].
//!
//! Kong works without that cure, and its default log lacks hosts and times. So this is a *note*:
//! unlike a finding, it changes no exit code, and `--fix` leaves it alone.
#![deny(clippy::disallowed_methods)]

pub(crate) mod cure;

use kctl_kong::environment::variable;
use kctl_kong::logs::access_log::{ChosenLog, NoLog};
use kctl_shared::blind_spots;
use kctl_shared::codes::Code;
use kctl_shared::traffic::BlindSpots;
use serde::Serialize;

use crate::facts::{AccessLog, ConfSource, Facts};
use crate::origin::{self, Origin};
use cure::Cure;

/// Advice about a Kong that works. The fields are like those of a [`crate::Finding`].
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Note {
    pub code: Code,
    /// Empty for the local node.
    pub nodes: Vec<String>,
    pub message: String,
    pub details: Vec<String>,
    pub fix: String,
    /// Lines of kong.conf, and `KONG_…` variables in a shell's notation.
    pub settings: Vec<String>,
}

pub fn check_access_log(facts: &Facts) -> Option<Note> {
    let log = facts.access_log.as_ref()?;
    if has_unloaded_edit(facts) {
        return None;
    }
    let spots = match &log.chosen {
        Ok(chosen) => find_blind_spots(chosen),
        Err(NoLog::NoProxy) => return None,
        Err(cause) => BlindSpots {
            statuses: Some(cause.to_string()),
            ..BlindSpots::default()
        },
    };
    let spots = blind_spots::list(&spots);
    let &(gravest, _) = spots.first()?;

    let cure = choose_cure(log);
    let keys: Vec<_> = cure.settings.keys().copied().collect();
    let settings = cure
        .settings
        .iter()
        .map(|(key, value)| format_setting(facts, key, value));
    Some(Note {
        code: gravest.code(),
        nodes: Vec::new(),
        message: blind_spots::describe(spots),
        fix: advise(facts, &keys),
        settings: settings.collect(),
        details: cure.effects,
    })
}

/// A cure builds on the settings that Kong runs with, so it would overwrite such an edit.
fn has_unloaded_edit(facts: &Facts) -> bool {
    let edited = origin::difference(facts).contradicted;
    origin::origin(facts) == Origin::EditedConf
        && cure::KEYS.iter().any(|key| edited.contains(*key))
}

fn find_blind_spots(log: &ChosenLog) -> BlindSpots {
    let unless =
        |is_logged: bool, name: &str| (!is_logged).then(|| format!("the access log has no {name}"));
    BlindSpots {
        statuses: log.describe_status_gap(),
        paths: unless(log.fields.path, "$request"),
        hosts: unless(log.fields.host, "$host"),
        times: unless(log.fields.request_time, "$request_time"),
    }
}

fn choose_cure(log: &AccessLog) -> Cure<'_> {
    let mut cure = Cure::new(log);
    match &log.chosen {
        Ok(chosen) if chosen.condition.is_none() => {
            let is_timely = !chosen.buffering.is_too_slow() || cure.flush_sooner(chosen);
            let fields = &chosen.fields;
            let has_fields = fields.path && fields.host && fields.request_time;
            if is_timely && (has_fields || cure.extend_default_format(chosen)) {
                return cure;
            }
        }
        Err(NoLog::Off { setting: None }) => {
            let first_step = "first delete `access_log off` from the proxy's server, \
                              in the nginx template or an included file";
            cure.effects.push(first_step.into());
        }
        Ok(_) | Err(_) => {}
    }
    cure.add_log();
    cure
}

/// A variable overrides kong.conf. And a kong.conf that used the format of a variable would be
/// invalid for every command that lacks this variable.
fn needs_variable(facts: &Facts, key: &str) -> bool {
    is_from_environment(facts, key) || is_from_environment(facts, cure::FORMAT_KEY)
}

fn is_from_environment(facts: &Facts, key: &str) -> bool {
    facts.conf_source == ConfSource::Environment
        || facts.environment.contains_key(&variable(key))
        || origin::keys_from_environment(facts).contains(key)
}

fn format_setting(facts: &Facts, key: &str, value: &str) -> String {
    if needs_variable(facts, key) {
        format!("{}='{}'", variable(key), value.replace('\'', r"'\''"))
    } else {
        // In kong.conf, a bare `#` begins a comment.
        format!("{key} = {}", value.replace('#', r"\#"))
    }
}

fn advise(facts: &Facts, keys: &[&str]) -> String {
    let conf = facts.conf_path.display();
    let set_in = |place: &str| format!("set these in {place}, in place of any present values");
    let place = match keys.iter().filter(|key| needs_variable(facts, key)).count() {
        0 => return facts.then_load(&set_in(&conf.to_string())),
        count if count == keys.len() => "Kong's environment".to_owned(),
        _ => format!("{conf} and Kong's environment"),
    };
    format!("{}, then start Kong or its container again", set_in(&place))
}
