//! Says what kctl's checks on traffic cannot see in this Kong's access log, such as statuses or
//! hosts, and which settings would add it.
//!
//! Kong works without these settings, and its default log lacks hosts and times. So this is a
//! [`DoctorNote`]: unlike a finding, it changes no exit code, and `--fix` leaves it alone. A
//! machine whose kernel cannot isolate the temporary Kong of a rehearsal gets a note too.
#![deny(clippy::disallowed_methods)]

pub(crate) mod log_settings;

use kctl_kong::environment::variable;
use kctl_kong::logs::access_log::{ChosenLog, NoLog};
use kctl_protocol::blind_spots;
use kctl_protocol::codes::Code;
use kctl_protocol::traffic::BlindSpots;
use serde::Serialize;

use crate::facts::{AccessLog, ConfSource, DoctorFacts};
use crate::origin::{self, ConfOrigin};
use log_settings::LogSettings;

const NO_REQUEST_LINE: &str =
    "kctl does not see the methods of failed requests (the access log has no $request)";

/// Advice about a Kong that works. The fields are like those of a [`crate::DoctorFinding`].
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct DoctorNote {
    pub code: Code,
    /// Empty for the local node.
    pub nodes: Vec<String>,
    pub message: String,
    pub details: Vec<String>,
    pub fix: String,
    /// Lines of kong.conf, and `KONG_…` variables in a shell's notation.
    pub settings: Vec<String>,
}

impl DoctorNote {
    /// A note with the advice of `kctl explain`.
    pub fn of(code: Code, message: &str) -> Self {
        Self {
            nodes: Vec::new(),
            message: message.to_owned(),
            details: Vec::new(),
            fix: code.todo().to_owned(),
            settings: Vec::new(),
            code,
        }
    }
}

pub fn list_notes(facts: &DoctorFacts) -> Vec<DoctorNote> {
    let mut notes = Vec::from_iter(check_access_log(facts));
    if let Some(failure) = &facts.isolation_failure {
        notes.push(DoctorNote::of(failure.code.clone(), &failure.message));
    }
    notes
}

/// `None` if there is nothing to advise.
fn check_access_log(facts: &DoctorFacts) -> Option<DoctorNote> {
    let log = facts.access_log.as_ref()?;
    if has_unloaded_edit(facts) {
        return None;
    }
    let causes = match &log.chosen {
        Ok(chosen) => find_blind_spots(chosen, log.has_grpc_routes),
        // A Kong without a proxy has no traffic to check.
        Err(NoLog::NoProxy) => return None,
        Err(cause) => BlindSpots {
            statuses: Some(cause.to_string()),
            ..BlindSpots::default()
        },
    };
    // A blind spot is something that the log does not show. The list begins with the gravest.
    let spots = blind_spots::list(&causes);
    let lacks_request_line = log
        .chosen
        .as_ref()
        .is_ok_and(|log| !log.fields.request_line);
    let (gravest, message) = match spots.first() {
        Some(&(gravest, _)) => (gravest, blind_spots::describe(spots)),
        // Missing methods have no code of their own, and share that of missing paths.
        None if lacks_request_line => (blind_spots::Unseen::Paths, NO_REQUEST_LINE.to_owned()),
        None => return None,
    };

    let advised = choose_settings(log);
    let keys: Vec<_> = advised.settings.keys().copied().collect();
    let settings = advised
        .settings
        .iter()
        .map(|(key, value)| format_setting(facts, key, value));
    Some(DoctorNote {
        code: gravest.code(),
        nodes: Vec::new(),
        message,
        fix: advise(facts, &keys),
        settings: settings.collect(),
        details: advised.effects,
    })
}

/// Whether kong.conf has an edit of the logs that Kong has not loaded yet. The advice builds on the
/// running settings, so it would undo that edit.
fn has_unloaded_edit(facts: &DoctorFacts) -> bool {
    let differing_keys = origin::difference(facts).keys_in_file;
    let is_caused_by_edit = origin::origin(facts) == ConfOrigin::EditedConf;
    is_caused_by_edit
        && log_settings::KEYS
            .iter()
            .any(|key| differing_keys.contains(*key))
}

fn find_blind_spots(log: &ChosenLog, has_grpc_routes: bool) -> BlindSpots {
    let describe_if_missing =
        |is_logged: bool, name: &str| (!is_logged).then(|| format!("the access log has no {name}"));
    BlindSpots {
        statuses: log.describe_status_gap(),
        paths: describe_if_missing(log.fields.path, "$request"),
        hosts: describe_if_missing(log.fields.host, "$host"),
        times: describe_if_missing(log.fields.request_time, "$request_time"),
        grpc_statuses: if has_grpc_routes {
            log.describe_grpc_gap()
        } else {
            None
        },
        ..BlindSpots::default()
    }
}

/// Improves the current log if that is enough, and otherwise adds a second one.
fn choose_settings(log: &AccessLog) -> LogSettings<'_> {
    let mut advised = LogSettings::new(log);
    if let Ok(chosen) = &log.chosen
        && advised.improve(chosen).is_ok()
    {
        return advised;
    }
    // No setting of Kong has turned the log off, so no setting can turn it on again.
    if let Err(NoLog::Off { setting: None }) = &log.chosen {
        let first_step = "first delete `access_log off` from the proxy's server, \
                          in the nginx template or an included file";
        advised.effects.push(first_step.into());
    }
    advised.add_log();
    advised
}

/// Whether the user must set `key` as a `KONG_…` variable, and not in kong.conf. It must if a
/// variable sets the key now. It also must if a variable defines the log's format: a kong.conf that
/// named this format would be invalid for every command that lacks the variable.
fn needs_variable(facts: &DoctorFacts, key: &str) -> bool {
    is_from_environment(facts, key) || is_from_environment(facts, log_settings::FORMAT_KEY)
}

fn is_from_environment(facts: &DoctorFacts, key: &str) -> bool {
    facts.conf_source == ConfSource::Environment
        || facts.environment.contains_key(&variable(key))
        || origin::keys_from_environment(facts).contains(key)
}

fn format_setting(facts: &DoctorFacts, key: &str, value: &str) -> String {
    if needs_variable(facts, key) {
        format!("{}='{}'", variable(key), value.replace('\'', r"'\''"))
    } else {
        // In kong.conf, a bare `#` begins a comment.
        format!("{key} = {}", value.replace('#', r"\#"))
    }
}

fn advise(facts: &DoctorFacts, keys: &[&str]) -> String {
    let conf = facts.conf_path.display();
    let set_in = |place: &str| format!("set these in {place}, in place of any present values");
    if !keys.iter().any(|key| needs_variable(facts, key)) {
        return facts.then_load(&set_in(&conf.to_string()));
    }
    let place = if keys.iter().all(|key| needs_variable(facts, key)) {
        "Kong's environment".to_owned()
    } else {
        format!("{conf} and Kong's environment")
    };
    format!("{}, then start Kong or its container again", set_in(&place))
}
