//! Builds an edited copy of a request, to test more of a plugin's code.
//!
//! Each edit changes one [`PluginInput`]: a part of the request that plugins read, such as a
//! header. Its text may hold invented words or tokens, which `spell` writes out.

use kctl_protocol::probe::Probe;
use kctl_router::matching::url::split_target;

use super::edit::{FORM, Framing, JSON, RequestEdit, RequestEdits};
use super::fields::{
    edit_arguments, edit_cookies, edit_json, escape, find_header, list_values, set_header,
};
use crate::plan::PlannedRequest;
use crate::run::PluginInput;

/// Returns `base` with `edits`. Ignores edits of what the fake upstream and services answer.
/// `serial` makes invented values unique, so that no plugin has them in its cache.
pub fn apply(base: &PlannedRequest, edits: &RequestEdits, serial: Option<usize>) -> PlannedRequest {
    let mut request = base.clone();
    // The status that the user expects holds only for the unedited request.
    request.head.status = None;
    // The body goes first, so that an edit of its content type prevails.
    for (input, edit) in edits {
        edit_body(&mut request, input, edit, serial);
    }
    for (input, edit) in edits {
        edit_head(&mut request.head, input, edit, serial);
    }
    request
}

pub fn join_target(path: &str, query: &str) -> String {
    if query.is_empty() {
        path.to_owned()
    } else {
        format!("{path}?{query}")
    }
}

fn edit_body(
    request: &mut PlannedRequest,
    input: &PluginInput,
    edit: &RequestEdit,
    serial: Option<usize>,
) {
    let headers = &mut request.head.headers;
    match (input, edit) {
        (PluginInput::Body, RequestEdit::Body(payload)) => {
            request.body = payload.text.spell(serial);
            let content_type = payload.content_type.map(String::from);
            set_header(headers, "content-type", content_type);
            if payload.framing == Framing::Chunked {
                set_header(headers, "transfer-encoding", ["chunked".to_owned()]);
            }
        }
        (PluginInput::BodyField(name), _) if find_header(headers, "content-type") == Some(FORM) => {
            request.body = edit_arguments(&request.body, name, edit, serial);
        }
        (PluginInput::BodyField(path), _) => {
            if request.body.is_empty() {
                request.body = "{}".into();
                set_header(headers, "content-type", [JSON.to_owned()]);
            }
            if let Some(body) = edit_json(&request.body, path, edit, serial) {
                request.body = body;
            }
        }
        _ => {}
    }
}

fn edit_head(head: &mut Probe, input: &PluginInput, edit: &RequestEdit, serial: Option<usize>) {
    let (path, query) = split_target(&head.path);
    match (input, edit) {
        (PluginInput::Method, RequestEdit::Set(text)) => head.method = text.spell(serial),
        // For the path and the whole query (`Arguments`), `Set` appends instead of replacing.
        (PluginInput::Path, RequestEdit::Set(text)) => {
            let suffix = escape(&text.spell(serial));
            head.path = join_target(&format!("{}{suffix}", path.trim_end_matches('/')), query);
        }
        (PluginInput::Path, RequestEdit::WholePath(text)) => {
            head.path = join_target(&escape(&text.spell(serial)), query);
        }
        (PluginInput::Arguments, RequestEdit::Set(text)) => {
            let separator = if query.is_empty() { "" } else { "&" };
            head.path = format!("{path}?{query}{separator}{}", text.spell(serial));
        }
        (PluginInput::Argument(name), _) => {
            head.path = join_target(path, &edit_arguments(query, name, edit, serial));
        }
        (PluginInput::Header(name), _) => {
            set_header(&mut head.headers, name, list_values(edit, serial))
        }
        (PluginInput::Cookie(name), _) => {
            let cookies = find_header(&head.headers, "cookie").unwrap_or_default();
            let cookies = edit_cookies(cookies, name, edit, serial);
            let value = (!cookies.is_empty()).then_some(cookies);
            set_header(&mut head.headers, "cookie", value);
        }
        _ => {}
    }
}
