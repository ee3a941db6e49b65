//! Finds the cause of a failed start or reload among the errors that Kong has logged.
//!
//! The preflight uses this for a scratch Kong, and the proof of a reload for the running Kong.

use kctl_kong_config::secret::KongText;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use super::error_log::LoggedError;
use super::kong_messages::{QUOTE_PREFIX, load_failure_code, quote};
use crate::{phrases, secrets};

/// The first error of a worker that failed to initialize, or of a master that rejected its
/// configuration.
pub fn find_init_failure(errors: &[LoggedError]) -> Option<Failure> {
    find_failure(errors, secrets::mask_worker_error)
}

/// The same for a scratch Kong. It has no values but those that the agent has given it.
pub fn find_scratch_init_failure(errors: &[LoggedError]) -> Option<Failure> {
    find_failure(errors, secrets::mask)
}

fn find_failure(errors: &[LoggedError], mask_worker: fn(&KongText) -> String) -> Option<Failure> {
    errors.iter().find_map(|error| match error {
        LoggedError::InitFailed(message) => {
            let code = load_failure_code(message, Code::RELOAD_NOT_TAKEN);
            Some(Failure::new(code, quote(message)))
        }
        LoggedError::Emergency(message) => {
            Some(Failure::new(Code::RELOAD_NOT_TAKEN, quote(message)))
        }
        LoggedError::WorkerInit(message) | LoggedError::Unsafe(message) => {
            if message.contains(phrases::IN_USE_NOT_ENABLED) {
                return Some(Failure::new(Code::IN_USE_NOT_ENABLED, quote(message)));
            }
            let words = format!("{QUOTE_PREFIX}{}", mask_worker(message));
            Some(Failure::new(Code::INIT_WORKER_FAILED, words))
        }
        LoggedError::Runtime(_) => None,
    })
}

/// The Lua error that explains why the Admin API answers 500.
pub fn find_runtime_error(errors: &[LoggedError]) -> Option<KongText> {
    errors.iter().find_map(|error| match error {
        // Later requests log only that loading failed before, without the cause.
        LoggedError::Runtime(message) if !message.contains(phrases::MODULE_FAILED_BEFORE) => {
            Some(message.clone())
        }
        _ => None,
    })
}
