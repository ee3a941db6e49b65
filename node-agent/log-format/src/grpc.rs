//! Translates the status of a gRPC call, whose HTTP status is 200 even if the call fails.

use crate::variables::{Slot, Variable};

/// Whether a log format shows the status of every call. gRPC sends it as a trailer if the response
/// has a message, and otherwise as a header, so the format needs both. The header must be the one
/// sent to the client, because the upstream's variable lacks a plugin's own answer.
pub(crate) fn has_every_status(variables: &[Variable<'_>]) -> bool {
    let is_status = |variable: &Variable<'_>| {
        matches!(variable.slot, Some(Slot::GrpcHeader | Slot::GrpcTrailer))
    };
    let has_header = variables
        .iter()
        .any(|variable| variable.name == "sent_http_grpc_status");
    let has_trailer = variables
        .iter()
        .any(|variable| variable.slot == Some(Slot::GrpcTrailer));
    // Values without a separator between them cannot be read.
    let lacks_separator = variables
        .array_windows()
        .any(|pair @ [first, _]| first.separator.is_empty() && pair.iter().any(is_status));
    has_header && has_trailer && !lacks_separator
}

/// The HTTP status of the same meaning, according to `google/rpc/code.proto`.
pub(crate) fn to_http_status(grpc_status: u16) -> u16 {
    match grpc_status {
        0 => 200,          // OK
        1 => 499,          // CANCELLED
        3 | 9 | 11 => 400, // INVALID_ARGUMENT, FAILED_PRECONDITION, OUT_OF_RANGE
        4 => 504,          // DEADLINE_EXCEEDED
        5 => 404,          // NOT_FOUND
        6 | 10 => 409,     // ALREADY_EXISTS, ABORTED
        7 => 403,          // PERMISSION_DENIED
        8 => 429,          // RESOURCE_EXHAUSTED
        12 => 501,         // UNIMPLEMENTED
        14 => 503,         // UNAVAILABLE
        16 => 401,         // UNAUTHENTICATED
        _ => 500,
    }
}
