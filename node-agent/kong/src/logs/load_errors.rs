//! Finds the cause of a failed start or reload among the errors that Kong has logged.
//!
//! The preflight uses this for a scratch Kong, and the proof of a reload for the running Kong.

use kctl_kong_config::secret::KongText;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use super::error_log::LoggedError;
use super::kong_messages::{load_failure_code, quote};
use crate::phrases;

/// The first error of a worker that failed to initialize, or of a master that rejected its
/// configuration.
pub fn find_init_failure(errors: &[LoggedError]) -> Option<Failure> {
    errors.iter().find_map(|error| match error {
        LoggedError::InitFailed(message) => {
            let code = load_failure_code(message, Code::RELOAD_NOT_TAKEN);
            Some(Failure::new(code, quote(message)))
        }
        LoggedError::Emergency(message) => {
            Some(Failure::new(Code::RELOAD_NOT_TAKEN, quote(message)))
        }
        LoggedError::WorkerInit(message) | LoggedError::Unsafe(message) => {
            let code = if message.contains(phrases::IN_USE_NOT_ENABLED) {
                Code::IN_USE_NOT_ENABLED
            } else {
                Code::INIT_WORKER_FAILED
            };
            Some(Failure::new(code, quote(message)))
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
