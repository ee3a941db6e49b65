//! Decides what makes `kctl plugin try` fail, and what the author can do next. Pure.
//!
//! A [`MissingPart`] is something that the plugin asked for and that the temporary Kong lacks, such
//! as the network. `intended` has the effects that the author allows with `--accept`. A probe is a
//! request from `--probe`.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::intent::IntendedEffects;
use kctl_protocol::rehearsal::{Difference, DifferenceKind, RehearsalReport};
use kctl_protocol::rehearsal_text::accepting_word;
use kctl_rehearsal::plan::{PlannedRequest, RequestOrigin};
use kctl_rehearsal::run::{Call, ClientResponse, Exchange, MissingPart, PluginPhase};

use crate::settings::suggest_for_error;
use crate::staged::Staged;
use crate::text::escape;

pub const FIX_HINT: &str =
    "correct the plugin; to repeat after each edit: kctl plugin try … --watch";
/// `--network` lets the plugin both open connections and write files.
const NETWORK_HINT: &str = "to allow it: kctl plugin try … --network";

/// The uncaught errors among `calls`.
pub fn find_errors(calls: &[Call], staged: &Staged<'_>) -> Vec<Fault> {
    let mut faults = Vec::new();
    for call in calls {
        if let Some(error) = &call.error {
            faults.push(describe_error(call, &staged.quote(error)));
        }
    }
    faults
}

fn describe_error(call: &Call, error: &str) -> Fault {
    let headline = error.lines().next().unwrap_or_default();
    let error = escape(headline.trim_end_matches(':'));
    let code = match (call.phase, call.is_timer) {
        (PluginPhase::InitWorker, false) => Code::INIT_WORKER_FAILED,
        _ => Code::PLUGIN_THROWS,
    };
    let timer = if call.is_timer { "a timer of " } else { "" };
    let phase = phase_name(call.phase);
    let message = format!("{} throws in {timer}{phase}: {error}", call.plugin);
    let hint =
        describe_first_missing_part(call).or_else(|| suggest_for_error(&call.plugin, &error));
    Fault::new(code, message).hint(hint.unwrap_or_else(|| FIX_HINT.to_owned()))
}

fn phase_name(phase: PluginPhase) -> &'static str {
    match phase {
        PluginPhase::Load => "its main chunk",
        PluginPhase::InitWorker => "init_worker",
        PluginPhase::Configure => "configure",
        PluginPhase::Rewrite => "rewrite",
        PluginPhase::Access => "access",
        PluginPhase::Response => "response",
        PluginPhase::HeaderFilter => "header_filter",
        PluginPhase::BodyFilter => "body_filter",
        PluginPhase::Log => "log",
    }
}

/// What is wrong with the answer to a request.
pub fn check_answer(
    request: &PlannedRequest,
    exchange: &Exchange,
    intended: IntendedEffects,
) -> Option<Fault> {
    let fault = |code, what: &str| {
        Some(Fault::new(code, format!("{} {what}", request.head)).hint(FIX_HINT))
    };
    let problem = match exchange.answer {
        ClientResponse::Response { status, .. } => {
            check_status(request, status, exchange.location(), intended)
        }
        // The author has accepted a slow plugin, which includes a timeout.
        ClientResponse::TimedOut if intended.slower => None,
        ClientResponse::TimedOut => fault(Code::NO_ANSWER, "got no answer in time"),
        ClientResponse::Broken => fault(Code::NO_ANSWER, "got no complete answer"),
        ClientResponse::Crashed => fault(
            Code::WORKERS_CRASH,
            "crashed Kong's worker or the plugin's server",
        ),
    };
    // A missing part is the likely cause, so it replaces the hint.
    match exchange.calls.iter().find_map(describe_first_missing_part) {
        Some(hint) => problem.map(|problem| problem.hint(hint)),
        None => problem,
    }
}

/// Whether `--accept 4xx` covers this status. It does not override a probe's expected status.
fn is_accepted_rejection(request: &PlannedRequest, status: u16, intended: IntendedEffects) -> bool {
    let has_expected_status = request.head.status.is_some();
    !has_expected_status && intended.rejections && (400..500).contains(&status)
}

fn check_status(
    request: &PlannedRequest,
    status: u16,
    location: &str,
    intended: IntendedEffects,
) -> Option<Fault> {
    let head = &request.head;
    let message = match request.origin {
        RequestOrigin::Probe if is_accepted_rejection(request, status, intended) => return None,
        RequestOrigin::Probe => match head.check(status, location) {
            Ok(_) => return None,
            Err(message) => message,
        },
        // Generated requests lack the plugin's own credentials, so it may well deny them.
        RequestOrigin::Generated(_) if status < 500 || intended.server_errors => return None,
        RequestOrigin::Generated(_) => format!("{head} got status {status}"),
    };
    Some(Fault::new(Code::STATUS_UNEXPECTED, message).hint(format!(
        "if that is right, expect it with --probe '{head} {status}'"
    )))
}

/// The first difference that would stop an upgrade.
pub fn check_comparison(report: &RehearsalReport) -> Option<Fault> {
    let failure = report.failures().next()?;
    let hint = match accepting_word(failure.kind) {
        Some(word) => format!("if that is intended, add --accept {word}"),
        None => "correct the plugin; if the rehearsal is wrong, add --accept rehearsal".to_owned(),
    };
    let message = escape(&format!("an upgrade would fail: {failure}"));
    Some(Fault::new(Code::REHEARSAL_FAILED, message).hint(hint))
}

/// With `--strict`, an error or a hang fails the trial even in a request that kctl made up.
pub fn check_strictly(difference: &Difference) -> Option<Fault> {
    let code = match difference.kind {
        DifferenceKind::Error => Code::PLUGIN_THROWS,
        DifferenceKind::Hang => Code::NO_ANSWER,
        _ => return None,
    };
    let message = escape(&format!("an invented request fails: {difference}"));
    Some(Fault::new(code, message).hint("correct the plugin, or leave out --strict"))
}

fn describe_first_missing_part(call: &Call) -> Option<String> {
    call.needs.iter().copied().find_map(describe_missing_part)
}

/// Returns `None` for the parts that kctl fakes in every trial, such as the upstream's answer.
pub fn describe_missing_part(part: MissingPart) -> Option<String> {
    let lacking = match part {
        MissingPart::Network | MissingPart::Service => format!("the network; {NETWORK_HINT}"),
        MissingPart::Files => format!("this machine's files or sockets; {NETWORK_HINT}"),
        MissingPart::Database => {
            "Kong's database, which is read-only here, and has only entities from -f".to_owned()
        }
        _ => return None,
    };
    Some(format!("the plugin needs {lacking}"))
}
