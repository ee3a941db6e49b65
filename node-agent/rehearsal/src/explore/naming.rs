//! Names a request for a report, and tells which of two requests is simpler. A name has no values
//! of configurations, probes or credentials.

use super::edit::Edit;
use super::inputs::{find_name, is_of_client};
use super::text::{Claims, Content, Text};
use crate::plan::{Holder, InventedCredential, Request};
use crate::run::Input;
use crate::stubs::StubAnswers;

/// The command shows the other edits.
const MAX_NAMED_EDITS: usize = 3;
/// A shorter padding tests a limit of the code, so its exact length matters.
const LARGE_BYTES: usize = 2048;

/// Such as `GET with an invented header x-key`. It says nothing about the stubs.
pub fn describe(request: &Request) -> String {
    if let Some(variant) = &request.variant
        && let Some(name) = &variant.saved_name
    {
        return name.clone();
    }
    match request.series() {
        Some(series) => format!("{}, {}", describe_once(request), series.remark),
        None => describe_once(request),
    }
}

fn describe_once(request: &Request) -> String {
    let credentials = request.credentials.iter();
    let mut features = Vec::from_iter(credentials.map(describe_credential));
    // The name of a generated request begins with its method.
    let edits = Vec::from_iter(list_edits(request).filter(|(input, _)| {
        is_of_client(input) && (request.is_probe() || **input != Input::Method)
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

/// Smaller is simpler: no series, fewer edits, fewer credentials, plainer values, and then no body.
pub fn measure(request: &Request) -> impl Ord + use<> {
    let oddity: usize = list_edits(request).map(|(_, edit)| rate_oddity(edit)).sum();
    (
        request.series().is_some(),
        list_edits(request).count(),
        request.stubs != StubAnswers::default(),
        request.variant.is_some(),
        request.is_probe(),
        request.credentials.len(),
        oddity,
        !request.body.is_empty(),
    )
}

fn list_edits(request: &Request) -> impl Iterator<Item = (&Input, &Edit)> {
    request.variant.iter().flat_map(|variant| &variant.edits)
}

/// A secret is the worst, because the reader must look it up to repeat the request.
fn rate_oddity(edit: &Edit) -> usize {
    let Some(text) = edit.text() else {
        return 0;
    };
    let of_value = match text.content {
        Content::Word => 0,
        Content::Empty | Content::Fixed(_) | Content::Constant(_) => 1,
        Content::Jwt(_) | Content::Padding(_) => 2,
        Content::Login { .. } => 2 + text.list_secrets(None).len(),
        Content::Secret { .. } | Content::ConfiguredPadding(_) => 3,
    };
    of_value + usize::from(matches!(edit, Edit::Repeated(_)))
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
    let remark = match credential.holder {
        Holder::Usual => String::new(),
        Holder::Migrated => " (sent the new way)".into(),
        Holder::NewlyDenied => " (of a newly denied group)".into(),
        Holder::NewlyAdmitted => " (of a newly allowed group)".into(),
        Holder::Elsewhere => format!(" (in the {})", name_place(&credential.inputs[0])),
        Holder::Signing(algorithm) => format!(" ({algorithm})"),
    };
    format!("a valid {noun}{remark}")
}

/// Continues "with".
pub(super) fn describe_edit(input: &Input, edit: &Edit) -> String {
    let place = name_place(input);
    match edit {
        Edit::Absent => format!("no {place}"),
        Edit::Set(text) if *input == Input::Method => format!("the method {}", text.spell(None)),
        Edit::Set(_) if *input == Input::Arguments => "several arguments".into(),
        Edit::Set(text) if *input == Input::Path && text.content == Content::Empty => {
            "a slash after the path".into()
        }
        Edit::Set(text) | Edit::WholePath(text) => describe_text(text, &place),
        Edit::Repeated(text) if is_field(input) => describe_text(text, &format!("list {place}")),
        Edit::Repeated(text) if text.content == Content::Word => format!("a repeated {place}"),
        Edit::Repeated(text) => describe_text(text, &format!("repeated {place}")),
        Edit::Valueless => format!("a valueless {place}"),
        Edit::Json(json) => format!("{json} in the {place}"),
        Edit::Body(payload) => payload.label.clone(),
        Edit::Upstream(_) | Edit::Service(_) => "another answer".into(),
    }
}

fn is_field(input: &Input) -> bool {
    matches!(
        input,
        Input::BodyField(_) | Input::UpstreamField(_) | Input::ServiceField(_)
    )
}

fn name_place(input: &Input) -> String {
    let name = find_name(input).unwrap_or_default();
    match input {
        Input::Path => "path".into(),
        Input::Header(_) | Input::UpstreamHeader(_) => format!("header {name}"),
        Input::Argument(_) => format!("argument {name}"),
        Input::Cookie(_) => format!("cookie {name}"),
        _ => format!("field {name}"),
    }
}

fn describe_text(text: &Text, place: &str) -> String {
    let value = match &text.content {
        Content::Word => return format!("an invented {place}"),
        Content::Empty => return format!("an empty {place}"),
        Content::Padding(LARGE_BYTES..) => return format!("a large {place}"),
        Content::Padding(_) => format!("{} characters", text.spell(None).len()),
        Content::ConfiguredPadding(padding) if padding.fewer == 0 => {
            format!("more than {} characters", padding.source)
        }
        Content::ConfiguredPadding(padding) => format!("{} characters", padding.source),
        Content::Login { user, password } => describe_login(user, password),
        Content::Jwt(Claims::Usual) => "an invented JWT".into(),
        Content::Jwt(Claims::Expired) => "an expired JWT".into(),
        Content::Jwt(Claims::OnlyId) => "a JWT without the usual claims".into(),
        Content::Fixed(_) | Content::Constant(_) => format!("'{}'", text.spell(None)),
        Content::Secret { source, .. } if text.prefix.is_empty() && text.suffix.is_empty() => {
            source.clone()
        }
        Content::Secret { source, .. } => format!("'{}<{source}>{}'", text.prefix, text.suffix),
    };
    format!("{value} in the {place}")
}

fn describe_login(user: &Text, password: &Text) -> String {
    let password = match &password.content {
        Content::Secret { source, .. } => format!("the password {source}"),
        _ => "an invented password".to_owned(),
    };
    match &user.content {
        Content::Secret { source, .. } => format!("{password} for {source}"),
        _ => format!("{password} for an invented user"),
    }
}
