//! Errors that cross a boundary: a stable code, one sentence, and the next command to try.
//!
//! On the wire a [`Fault`] is a gRPC status with metadata; [`Fault::to_status`] and
//! [`Fault::from_status`] are the only places that know the keys.

use std::fmt::Display;
use std::path::Path;

use serde::{Deserialize, Serialize};
use tonic::metadata::MetadataValue;
use tonic::{Code as Grpc, Status};

use crate::codes::{Class, Code};

const CODE_KEY: &str = "kctl-code";
const HINT_KEY: &str = "kctl-hint";
const LEADER_KEY: &str = "kctl-leader";
/// Limits for an error's message and hint on the wire. Both may quote a request, and both travel
/// in headers. A client or a forwarding member drops headers above 16 KiB, and reports a broken
/// connection instead.
const MAX_MESSAGE_BYTES: usize = 12_000;
const MAX_HINT_BYTES: usize = 3_000;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{code}: {message}")]
pub struct Fault {
    pub code: Code,
    /// What failed, where and why, in one sentence, lower case.
    pub message: String,
    /// The next command to try; may be empty.
    #[serde(default)]
    pub hint: String,
}

impl Fault {
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            hint: String::new(),
        }
    }

    /// An error about a file or directory, with the message `PATH: WHY`.
    pub fn at_path(code: Code, path: &Path, why: impl Display) -> Self {
        Self::new(code, format!("{}: {why}", path.display()))
    }

    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = hint.into();
        self
    }

    /// Converts the error to a gRPC status. `leader` is the URL of the leader's gRPC endpoint, when
    /// this member cannot answer itself.
    pub fn to_status(&self, leader: Option<&str>) -> Status {
        let mut status = Status::new(
            self.code.class().into(),
            shorten(&self.message, MAX_MESSAGE_BYTES),
        );
        let hint = shorten(&self.hint, MAX_HINT_BYTES);
        for (key, value) in [
            (CODE_KEY, self.code.as_str()),
            (HINT_KEY, &hint),
            (LEADER_KEY, leader.unwrap_or("")),
        ] {
            // Metadata must be visible ASCII. Other values are dropped rather than turned into
            // another error.
            if !value.is_empty()
                && let Ok(value) = MetadataValue::try_from(value)
            {
                status.metadata_mut().insert(key, value);
            }
        }
        status
    }

    /// Reads the error from a gRPC status. Also returns the leader's URL, if the status has one.
    pub fn from_status(status: &Status) -> (Self, Option<String>) {
        let text = |key| {
            status
                .metadata()
                .get(key)
                .and_then(|v| v.to_str().ok())
                .map(str::to_owned)
        };
        let code = text(CODE_KEY).map_or_else(|| infer_code(status), |code| Code::parse(&code));
        let fault = Self {
            code,
            message: status.message().into(),
            hint: text(HINT_KEY).unwrap_or_default(),
        };
        (fault, text(LEADER_KEY))
    }
}

/// Picks a code for a status that has none of kctl's, such as an error of the transport.
fn infer_code(status: &Status) -> Code {
    // Only locally created errors have a source: the connection broke during the call.
    let is_local = std::error::Error::source(status).is_some();
    match status.code() {
        Grpc::Unavailable | Grpc::DeadlineExceeded | Grpc::Cancelled => Code::UNREACHABLE,
        // Members never send this code. tonic gives it to an answer that ends without a status.
        Grpc::Unknown => Code::UNREACHABLE,
        Grpc::Internal if is_local => Code::UNREACHABLE,
        Grpc::NotFound => Code::NOT_FOUND,
        // The message was above a limit, which the text names.
        Grpc::OutOfRange => Code::RESOURCE_EXHAUSTED,
        Grpc::Unauthenticated | Grpc::PermissionDenied => Code::NOT_ALLOWED,
        _ => Code::INTERNAL,
    }
}

/// Truncates a text whose percent-encoded form may be longer than `limit`.
fn shorten(text: &str, limit: usize) -> String {
    let mut encoded_len = 0;
    for (offset, c) in text.char_indices() {
        // Letters and digits stay as they are. Any other byte may become `%XX`.
        encoded_len += if c.is_ascii_alphanumeric() {
            1
        } else {
            3 * c.len_utf8()
        };
        if encoded_len > limit {
            return format!("{}...", &text[..offset]);
        }
    }
    text.to_owned()
}

impl From<Fault> for Status {
    fn from(fault: Fault) -> Self {
        fault.to_status(None)
    }
}

impl From<Class> for Grpc {
    fn from(class: Class) -> Self {
        match class {
            Class::General => Self::InvalidArgument,
            Class::NotFound => Self::NotFound,
            Class::Conflict => Self::FailedPrecondition,
            Class::Unavailable | Class::Temporary => Self::Unavailable,
            Class::Unauthenticated => Self::Unauthenticated,
            Class::Denied => Self::PermissionDenied,
            Class::Exhausted => Self::ResourceExhausted,
            Class::Internal => Self::Internal,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_survives_conversion_to_a_status() {
        let fault = Fault::new(Code::PLUGIN_BUSY, "busy").hint("kctl operation list");
        let status = fault.to_status(Some("http://127.0.0.1:1"));
        assert_eq!(
            Fault::from_status(&status),
            (fault, Some("http://127.0.0.1:1".into()))
        );
    }

    #[test]
    fn unreachable_codes_map_to_grpc_unavailable() {
        for entry in
            crate::codes::all().filter(|entry| entry.code.as_str().ends_with("UNREACHABLE"))
        {
            let status = Fault::new(entry.code.clone(), "no answer").to_status(None);
            assert_eq!(status.code(), Grpc::Unavailable);
            assert_eq!(Fault::from_status(&status).0.code, entry.code);
        }
    }

    #[test]
    fn an_unknown_code_survives_conversion_to_a_status() {
        let fault = Fault::new(Code::parse("FROM_THE_FUTURE"), "new");
        assert_eq!(
            Fault::from_status(&fault.to_status(None)).0.to_string(),
            "FROM_THE_FUTURE: new"
        );
    }
}
