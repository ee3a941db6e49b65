//! Limits each message of the public API before it is decoded.
//!
//! A limit on bytes is not enough: two bytes of protobuf or JSON can become hundreds in memory. So
//! this also counts values.

use std::io;

use futures_util::StreamExt as _;
use futures_util::TryStreamExt as _;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use kctl_package::limits::MAX_COMPRESSED;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use prost::encoding::{DecodeContext, decode_key, decode_varint, skip_field};
use prost_reflect::{Kind, MessageDescriptor};
use tokio_util::codec::{LengthDelimitedCodec, LengthDelimitedCodecError};
use tokio_util::io::StreamReader;
use tonic::Status;
use tonic::body::Body;

/// The largest archive, and room for the other fields of its import.
pub const MAX_REQUEST_BYTES: usize = MAX_COMPRESSED as usize + (64 << 10);
/// Real configurations reach the limit on bytes at about this number.
const MAX_VALUES: usize = 2_000_000;
/// gRPC puts a flag and the length in front of a message.
pub(super) const HEADER_BYTES: usize = 5;

/// Passes on the messages of the type `input`, and fails at the first that is above a limit.
pub(super) fn limit_messages(body: Body, input: MessageDescriptor) -> Body {
    let bytes = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
    let messages = LengthDelimitedCodec::builder()
        .length_field_offset(1)
        .length_adjustment(HEADER_BYTES as isize)
        .num_skip(0)
        .max_frame_length(MAX_REQUEST_BYTES)
        .new_read(bytes);
    Body::new(StreamBody::new(messages.map(move |message| {
        let message = message.map_err(explain_read_error)?;
        let count = count_in_message(&input, &message[HEADER_BYTES..]).ok_or_else(malformed)?;
        check_value_count(count)?;
        Ok::<_, Status>(Frame::data(message.freeze()))
    })))
}

pub fn check_value_count(count: usize) -> Result<(), Status> {
    if count <= MAX_VALUES {
        return Ok(());
    }
    let message = format!("a request may have {MAX_VALUES} values, and this one has {count}");
    Err(Status::out_of_range(message))
}

/// An upper bound for the nested values of a text, if that is JSON.
pub fn count_in_text(text: &[u8]) -> usize {
    text.iter().filter(|byte| b",[{".contains(byte)).count()
}

/// Counts the values that need memory of their own; `None` for malformed bytes. No request type
/// contains itself, so the recursion is shallow.
fn count_in_message(message: &MessageDescriptor, mut bytes: &[u8]) -> Option<usize> {
    let mut count = 0;
    while !bytes.is_empty() {
        let (number, wire_type) = decode_key(&mut bytes).ok()?;
        let from_value = bytes;
        skip_field(wire_type, number, &mut bytes, DecodeContext::default()).ok()?;
        let mut value = &from_value[..from_value.len() - bytes.len()];
        // Texts and messages begin with their length.
        let _length = decode_varint(&mut value);
        count += match message.get_field(number).map(|field| field.kind()) {
            Some(Kind::Message(inner)) => 1 + count_in_message(&inner, value)?,
            Some(Kind::String) => 1 + count_in_text(value),
            _ => 0,
        };
    }
    Some(count)
}

fn explain_read_error(error: io::Error) -> Status {
    match error.downcast::<LengthDelimitedCodecError>() {
        Ok(_) => Status::out_of_range(format!("a request may have {} MiB", MAX_COMPRESSED >> 20)),
        Err(other) => other.downcast().unwrap_or_else(|_| malformed()),
    }
}

fn malformed() -> Status {
    Fault::new(Code::INVALID_REQUEST, "the request is not valid protobuf").into()
}
