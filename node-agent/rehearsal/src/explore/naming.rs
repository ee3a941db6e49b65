//! Names a request for a report, and tells which of two requests is simpler. A name has no values
//! of configurations, probes or credentials: a secret is named by its `source`, such as
//! `config.key`.
//!
//! A request is generated, a user's probe, or a variant: a copy of either with edited inputs.

use super::edit::RequestEdit;
use super::inputs::{find_name, is_of_client};
use super::text::{Claims, Text, TextContent};
use crate::plan::{ClientKind, InventedCredential, PlannedRequest};
use crate::run::PluginInput;
use crate::stubs::StubAnswers;

/// Only the report's curl command shows further edits.
const MAX_NAMED_EDITS: usize = 3;
/// A filler value of this size is just called "large". A shorter one tests a limit in the plugin's
/// code, so the name gives its exact length.
const LARGE_BYTES: usize = 2048;

/// Names the request, such as `GET with an invented header x-key`. The name leaves out what the
/// fake upstream and the fake services answer.
pub fn describe(request: &PlannedRequest) -> String {
    if let Some(variant) = &request.variant
        && let Some(name) = &variant.saved_name
    {
        return name.clone();
    }
    // A series repeats a request to exceed a limit.
    match request.series() {
        Some(series) => format!("{}, {}", describe_single_request(request), series.remark),
        None => describe_single_request(request),
    }
}

fn describe_single_request(request: &PlannedRequest) -> String {
    let credentials = request.credentials.iter();
    let mut features = Vec::from_iter(credentials.map(describe_credential));
    // List the edits of what the client sends. Only a probe lists an edited method, because all
    // other names begin with the method.
    let edits = Vec::from_iter(list_edits(request).filter(|(input, _)| {
        is_of_client(input) && (request.is_probe() || **input != PluginInput::Method)
    }));
    features.extend(
        edits
            .iter()
            .take(MAX_NAMED_EDITS)
            .map(|(input, edit)| describe_edit(input, edit)),
    );
    if edits.len() > MAX_NAMED_EDITS {
        features.push("more".into());
    }

    let method = &request.head.method;
    let subject = if request.is_probe() {
        // A variant goes by the name of the probe that it was made from.
        let base_name = request
            .variant
            .as_ref()
            .and_then(|variant| variant.base_name.clone());
        format!(
            "probe {}",
            base_name.unwrap_or_else(|| request.head.to_string())
        )
    } else if request.consumer_id().is_some() {
        format!("{method} as a consumer")
    } else if features.is_empty() {
        format!("{method} without credentials")
    } else {
        method.clone()
    };
    match features.as_slice() {
        [] => subject,
        [only] => format!("{subject} with {only}"),
        [others @ .., last] => format!("{subject} with {} and {last}", others.join(", ")),
    }
}

/// A sort key that puts the simplest request first, as the best example for a report.
/// Earlier elements weigh more, and `false` is simpler.
pub fn measure(request: &PlannedRequest) -> impl Ord + use<> {
    let effort: usize = list_edits(request).map(|(_, edit)| rate_effort(edit)).sum();
    (
        request.series().is_some(),
        list_edits(request).count(),
        request.stubs != StubAnswers::default(),
        request.variant.is_some(),
        request.is_probe(),
        request.credentials.len(),
        effort,
        !request.body.is_empty(),
    )
}

fn list_edits(request: &PlannedRequest) -> impl Iterator<Item = (&PluginInput, &RequestEdit)> {
    request.variant.iter().flat_map(|variant| &variant.edits)
}

/// How hard the edit makes it for the reader to repeat the request. A secret rates high, because
/// the reader must look it up.
fn rate_effort(edit: &RequestEdit) -> usize {
    let Some(text) = edit.text() else {
        return 0;
    };
    let effort_of_value = match text.content {
        TextContent::Word => 0,
        TextContent::Empty | TextContent::Fixed(_) | TextContent::Constant(_) => 1,
        TextContent::Jwt(_) | TextContent::Padding(_) => 2,
        TextContent::Login { .. } => 2 + text.list_secrets(None).len(),
        TextContent::Secret { .. } | TextContent::ConfiguredPadding(_) => 3,
    };
    effort_of_value + usize::from(matches!(edit, RequestEdit::Repeated(_)))
}

fn describe_credential(credential: &InventedCredential) -> String {
    let plugin = credential.plugin.as_str();
    let noun = match plugin {
        "key-auth" => "key",
        "basic-auth" => "password",
        "hmac-auth" => "signature",
        "jwt" => "token",
        "oauth2" => "access token",
        _ => "credential",
    };
    // "New" refers to the rehearsed change: it may want the credential sent differently, or change
    // the groups that `acl` allows. `Elsewhere` is a less usual place for the credential.
    let remark = match credential.holder {
        ClientKind::Usual => String::new(),
        ClientKind::Migrated => " (sent the new way)".into(),
        ClientKind::NoLongerDenied => " (of a formerly denied group)".into(),
        ClientKind::NewlyDenied | ClientKind::Replaced => " (of a newly denied group)".into(),
        ClientKind::NewlyAdmitted => " (of a newly allowed group)".into(),
        ClientKind::Elsewhere => format!(" (in the {})", name_place(&credential.inputs[0])),
        ClientKind::Signing(algorithm) => format!(" ({algorithm})"),
    };
    format!("a valid {noun}{remark}")
}

/// A phrase that follows "with", such as `an empty header x-key`.
pub(super) fn describe_edit(input: &PluginInput, edit: &RequestEdit) -> String {
    let place = name_place(input);
    match edit {
        RequestEdit::Absent => format!("no {place}"),
        RequestEdit::Set(text) if *input == PluginInput::Method => {
            format!("the method {}", text.spell(None))
        }
        RequestEdit::Set(_) if *input == PluginInput::Arguments => "several arguments".into(),
        // `Set` appends its text to a path, whereas `WholePath` replaces the path.
        RequestEdit::Set(text)
            if *input == PluginInput::Path && text.content == TextContent::Empty =>
        {
            "a slash after the path".into()
        }
        RequestEdit::Set(text) | RequestEdit::WholePath(text) => describe_text(text, &place),
        RequestEdit::Repeated(text) if is_field(input) => {
            describe_text(text, &format!("list {place}"))
        }
        RequestEdit::Repeated(text) if text.content == TextContent::Word => {
            format!("a repeated {place}")
        }
        RequestEdit::Repeated(text) => describe_text(text, &format!("repeated {place}")),
        RequestEdit::Valueless => format!("a valueless {place}"),
        RequestEdit::Json(json) => format!("{json} in the {place}"),
        RequestEdit::Body(payload) => payload.label.clone(),
        RequestEdit::Upstream(_) | RequestEdit::Service(_) => "another answer".into(),
    }
}

/// Whether the input is a field in the body of the request, or of an answer.
fn is_field(input: &PluginInput) -> bool {
    matches!(
        input,
        PluginInput::BodyField(_) | PluginInput::UpstreamField(_) | PluginInput::ServiceField(_)
    )
}

fn name_place(input: &PluginInput) -> String {
    let name = find_name(input).unwrap_or_default();
    match input {
        PluginInput::Path => "path".into(),
        PluginInput::Header(_) | PluginInput::UpstreamHeader(_) => format!("header {name}"),
        PluginInput::Argument(_) => format!("argument {name}"),
        PluginInput::Cookie(_) => format!("cookie {name}"),
        _ => format!("field {name}"),
    }
}

fn describe_text(text: &Text, place: &str) -> String {
    let value = match &text.content {
        TextContent::Word => return format!("an invented {place}"),
        TextContent::Empty => return format!("an empty {place}"),
        TextContent::Padding(LARGE_BYTES..) => return format!("a large {place}"),
        TextContent::Padding(_) => format!("{} characters", text.spell(None).len()),
        // The filler has the length of a configured limit, minus `fewer` bytes of room for the text
        // around it. If it leaves no room, that text takes the whole value over the limit.
        TextContent::ConfiguredPadding(padding) if padding.fewer == 0 => {
            format!("more than {} characters", padding.source)
        }
        TextContent::ConfiguredPadding(padding) => format!("{} characters", padding.source),
        TextContent::Login { user, password } => describe_login(user, password),
        TextContent::Jwt(Claims::Usual) => "an invented JWT".into(),
        TextContent::Jwt(Claims::Expired) => "an expired JWT".into(),
        TextContent::Jwt(Claims::OnlyId) => "a JWT without the usual claims".into(),
        TextContent::Fixed(_) | TextContent::Constant(_) => format!("'{}'", text.spell(None)),
        TextContent::Secret { source, .. } if text.prefix.is_empty() && text.suffix.is_empty() => {
            source.clone()
        }
        TextContent::Secret { source, .. } => format!("'{}<{source}>{}'", text.prefix, text.suffix),
    };
    format!("{value} in the {place}")
}

fn describe_login(user: &Text, password: &Text) -> String {
    let password = match &password.content {
        TextContent::Secret { source, .. } => format!("the password {source}"),
        _ => "an invented password".to_owned(),
    };
    match &user.content {
        TextContent::Secret { source, .. } => format!("{password} for {source}"),
        _ => format!("{password} for an invented user"),
    }
}
