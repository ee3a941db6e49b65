//! Invents the replies that a rehearsal's stub gives in place of the upstream.
//!
//! A [`PluginInput`] is something that a plugin reads, and a [`RequestEdit`] says how to vary it.
//! Despite its name, that type also edits replies.

use super::edit::{JSON, RequestEdit, RequestEdits};
use super::fields::{edit_json, list_values, set_header};
use super::naming::describe_edit;
use crate::run::PluginInput;
use crate::stubs::StubReply;

/// More than nginx's buffers for a response, so `body_filter` gets several chunks. A rehearsal
/// still records all of it.
const LARGE_BODY_BYTES: usize = 48 << 10;
pub const HTML: &str = "<html><body>Invented</body></html>";
pub const ERROR: &str = r#"{"error":"invented"}"#;

/// Lists the replies to try, those most likely to reveal a bug first. `further_statuses` are the
/// numbers in the plugin's code or configuration that may be statuses.
pub fn list_replies(further_statuses: impl Iterator<Item = u16>) -> Vec<StubReply> {
    let large = format!(r#"{{"message":"{}"}}"#, "x".repeat(LARGE_BODY_BYTES));
    let redirect = StubReply {
        headers: vec![("location".into(), "/invented".into())],
        ..StubReply::without_body(302)
    };
    let mut replies = vec![
        StubReply::without_body(404),
        reply_with_status(500),
        StubReply::new(200, "text/html", HTML, "with HTML"),
        StubReply::without_body(204),
        StubReply::new(200, JSON, &large, "with a body of several chunks"),
        StubReply::new(200, JSON, r#"{"message":"#, "with malformed JSON"),
        StubReply::new(200, JSON, r#"[{"id":1},2]"#, "with a JSON array"),
        redirect,
        reply_with_status(400),
        StubReply::new(200, JSON, "", "with an empty body"),
        StubReply::new(
            200,
            "application/json; charset=utf-8",
            "{}",
            "with an empty JSON object",
        ),
        StubReply::new(200, JSON, "null", "with the JSON null"),
        StubReply::new(503, "text/html", HTML, "with HTML"),
    ];
    replies.extend(further_statuses.map(reply_with_status));
    replies
}

pub fn reply_with_status(status: u16) -> StubReply {
    match status {
        204 | 205 | 304 => StubReply::without_body(status),
        _ => StubReply::new(status, JSON, ERROR, "with invented JSON"),
    }
}

/// Applies those `edits` that concern the upstream to the default reply.
pub fn build_reply(edits: &RequestEdits) -> StubReply {
    let mut reply = StubReply::default();
    for (input, edit) in edits {
        match (input, edit) {
            (_, RequestEdit::Upstream(whole)) => reply.clone_from(whole),
            (
                PluginInput::UpstreamHeader(_)
                | PluginInput::UpstreamBody
                | PluginInput::UpstreamField(_),
                _,
            ) => edit_reply(&mut reply, input, edit),
            _ => {}
        }
    }
    reply
}

/// Edits a header, a field or the body of a reply from the upstream, or from a service that the
/// plugin calls. If that has an effect, the reply's label in the report names the edit.
pub fn edit_reply(reply: &mut StubReply, input: &PluginInput, edit: &RequestEdit) {
    let before = reply.clone();
    // Each `None` omits the serial number that makes the invented words of a request unique.
    match input {
        PluginInput::UpstreamHeader(name) => {
            set_header(&mut reply.headers, name, list_values(edit, None))
        }
        PluginInput::UpstreamBody if !reply.body.is_empty() => {
            reply.body = edit.text().map(|text| text.spell(None)).unwrap_or_default();
        }
        PluginInput::UpstreamField(path) | PluginInput::ServiceField(path) => {
            if let Some(body) = edit_json(&reply.body, path, edit, None) {
                reply.body = body;
            }
        }
        _ => {}
    }
    if *reply != before {
        reply.label = format!("{}, with {}", reply.label, describe_edit(input, edit));
    }
}
