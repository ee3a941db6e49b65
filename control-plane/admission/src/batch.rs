//! Decides on a batch: requests for several plugins, whose operations start together or not at all.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_state::state::Command;
use kctl_state::state::batch::{MAX_BATCH, combine_rejections};
use kctl_state::state::operation::Operation;

use crate::{Decision, request};

/// Checks the number of plugins, and returns the batch's request id.
pub fn validate_batch(id: &str, count: usize) -> Result<String, Fault> {
    if !(1..=MAX_BATCH).contains(&count) {
        let message = format!("a command takes 1 to {MAX_BATCH} plugins, not {count}");
        return Err(Fault::new(Code::INVALID_OPERATION, message).hint("split the command"));
    }
    request::parse_request_id(id)
}

/// Decides on each part of a batch, the request for one plugin. One error names all rejected parts.
pub fn decide_parts<R>(
    parts: &[R],
    plugin: impl Fn(&R) -> &str,
    decide: impl Fn(&R) -> Result<Decision, Fault>,
) -> Result<Vec<Decision>, Fault> {
    let mut decisions = Vec::new();
    let mut rejections = Vec::new();
    let mut earlier_names = Vec::new();
    for part in parts {
        let name = request::parse_plugin(plugin(part))?;
        if earlier_names.contains(&name) {
            return Err(request::named_twice(name.as_str()));
        }
        match decide(part) {
            Ok(decision) => decisions.push(decision),
            Err(fault) => rejections.push((name.clone(), fault)),
        }
        earlier_names.push(name);
    }
    combine_rejections(&rejections)?;
    Ok(decisions)
}

/// Puts the new operations into the batch. Returns the command that starts them, if there are any.
pub fn build_start(batch: &str, decisions: &mut [Decision]) -> Option<Command> {
    let mut operations = Vec::new();
    for decision in decisions {
        if let Decision::Start(operation) = decision {
            operation.batch = Some(batch.to_owned());
            operations.push(Operation::clone(operation));
        }
    }
    (!operations.is_empty()).then_some(Command::StartBatch { operations })
}
