//! Errors that cross a boundary: a stable code, one sentence, and the next command to try.
//!
//! On the wire a [`Fault`] is a gRPC status with metadata; [`Fault::to_status`] and [`Fault::from_status`] are the only
//! places that know the keys.

use serde::{Deserialize, Serialize};
use tonic::metadata::MetadataValue;
use tonic::{Code as Grpc, Status};

use crate::codes::{Class, Code};

const CODE: &str = "kctl-code";
const HINT: &str = "kctl-hint";
const LEADER: &str = "kctl-leader";
/// Most bytes of an error's message and hint on the wire. They may quote a request, and travel in headers. Above 16 KiB a client
/// or a forwarding member drops those, and reports a broken connection.
const MAX_ERROR: usize = 12_000;
const MAX_HINT: usize = 3_000;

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

    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = hint.into();
        self
    }

    /// Converts the error to a gRPC status. `leader` is the URL of the leader's gRPC endpoint, when this member cannot
    /// answer itself.
    pub fn to_status(&self, leader: Option<&str>) -> Status {
        let mut status = Status::new(self.code.class().into(), shorten(&self.message, MAX_ERROR));
        let hint = shorten(&self.hint, MAX_HINT);
        for (key, value) in [
            (CODE, self.code.as_str()),
            (HINT, &hint),
            (LEADER, leader.unwrap_or("")),
        ] {
            // Metadata must be visible ASCII. Other values are dropped rather than turned into another error.
            if let (false, Ok(value)) = (value.is_empty(), MetadataValue::try_from(value)) {
                status.metadata_mut().insert(key, value);
            }
        }
        status
    }

    /// The error in a status, or one made from its gRPC code, and the leader that it points to.
    pub fn from_status(status: &Status) -> (Self, Option<String>) {
        let text = |key| {
            status
                .metadata()
                .get(key)
                .and_then(|v| v.to_str().ok())
                .map(str::to_owned)
        };
        let code = text(CODE)
            .map(|code| Code::parse(&code))
            .unwrap_or_else(|| match status.code() {
                Grpc::Unavailable | Grpc::DeadlineExceeded | Grpc::Cancelled => Code::UNREACHABLE,
                // Only errors of this side have a source: the connection broke during the call.
                Grpc::Unknown | Grpc::Internal if std::error::Error::source(status).is_some() => {
                    Code::UNREACHABLE
                }
                Grpc::NotFound => Code::NOT_FOUND,
                Grpc::Unauthenticated | Grpc::PermissionDenied => Code::NOT_ALLOWED,
                _ => Code::INTERNAL,
            });
        let fault = Self {
            code,
            message: status.message().into(),
            hint: text(HINT).unwrap_or_default(),
        };
        (fault, text(LEADER))
    }
}

/// Cuts a text whose percent-encoded form may be longer than `limit`.
fn shorten(text: &str, limit: usize) -> String {
    let mut encoded = 0;
    let excess = text.char_indices().find(|(_, c)| {
        encoded += if c.is_ascii_alphanumeric() {
            1
        } else {
            3 * c.len_utf8()
        };
        encoded > limit
    });
    excess.map_or_else(|| text.to_owned(), |(at, _)| format!("{}...", &text[..at]))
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
    fn a_silent_peer_is_no_bad_request() {
        for entry in
            crate::codes::all().filter(|entry| entry.code.as_str().ends_with("UNREACHABLE"))
        {
            let status = Fault::new(entry.code.clone(), "no answer").to_status(None);
            assert_eq!(
                (status.code(), &Fault::from_status(&status).0.code),
                (Grpc::Unavailable, &entry.code)
            );
        }
    }

    #[test]
    fn the_code_of_a_newer_peer_passes() {
        let fault = Fault::new(Code::parse("FROM_THE_FUTURE"), "new");
        assert_eq!(
            Fault::from_status(&fault.to_status(None)).0.to_string(),
            "FROM_THE_FUTURE: new"
        );
    }
}
