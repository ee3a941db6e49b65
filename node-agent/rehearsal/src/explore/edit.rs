//! Defines the edits that turn a planned request into a [`Variant`]. Each sets one input: a part of
//! the request, of the upstream's answer, or of the answer of an external service that a plugin
//! calls, such as an authorization server. In a rehearsal, kctl fakes both answers.

use std::collections::BTreeMap;

use super::service::AnswerKind;
use super::text::{Claims, Text, TextContent};
use super::{Variant, keys_in_code};
use crate::run::PluginInput;
use crate::stubs::{Stage, StubReply};

pub const JSON: &str = "application/json";
pub const FORM: &str = "application/x-www-form-urlencoded";
/// An ordinary body.
pub const OBJECT: &str = r#"{"name":"example"}"#;

pub type RequestEdits = BTreeMap<PluginInput, RequestEdit>;

/// What to do with one input. The derived order sorts the simplest edits first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestEdit {
    /// Removes the input.
    Absent,
    /// Sets the input to the text. If the input is the path, appends the text to it instead.
    Set(Text),
    /// Replaces the path, and keeps the query.
    WholePath(Text),
    /// Sends the value twice. In JSON, that is a list of two items.
    Repeated(Text),
    /// An argument without `=`, which Lua gets as `true`.
    Valueless,
    /// Sets a field to this JSON value.
    Json(&'static str),
    /// Replaces the body of the client's request, or of the upstream's reply.
    Body(Payload),
    /// The upstream's whole reply. Its input is [`PluginInput::UpstreamStatus`].
    Upstream(StubReply),
    /// Chooses the answer of the external service, such as a denial.
    Service(AnswerKind),
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Payload {
    pub text: Text,
    pub content_type: Option<&'static str>,
    pub framing: Framing,
    /// For reports, such as `a large body`.
    pub label: String,
}

/// How the receiver learns where a body ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Framing {
    ContentLength,
    Chunked,
}

impl Framing {
    pub fn name_body(self) -> &'static str {
        match self {
            Self::ContentLength => "body",
            Self::Chunked => "chunked body",
        }
    }
}

impl RequestEdit {
    pub fn text(&self) -> Option<&Text> {
        match self {
            Self::Set(text) | Self::WholePath(text) | Self::Repeated(text) => Some(text),
            Self::Body(payload) => Some(&payload.text),
            _ => None,
        }
    }

    pub fn text_mut(&mut self) -> Option<&mut Text> {
        match self {
            Self::Set(text) | Self::WholePath(text) | Self::Repeated(text) => Some(text),
            Self::Body(payload) => Some(&mut payload.text),
            _ => None,
        }
    }

    /// Whether the value is repeated, large, empty, malformed or of an unexpected type.
    pub fn is_unusual(&self) -> bool {
        match self {
            Self::Repeated(_) | Self::Valueless | Self::Json(_) => true,
            Self::Body(payload) => {
                payload.framing == Framing::Chunked
                    || payload.content_type != Some(JSON)
                    || payload.text != Text::fixed(OBJECT)
            }
            // `Fixed` is an invented value of a special form, such as an address. Padding is a run
            // of zeros. `OnlyId` is a token without a subject, an issuer or an expiry.
            Self::Set(text) | Self::WholePath(text) => matches!(
                text.content,
                TextContent::Empty
                    | TextContent::Fixed(_)
                    | TextContent::Padding(_)
                    | TextContent::ConfiguredPadding(_)
                    | TextContent::Jwt(Claims::OnlyId)
            ),
            Self::Absent | Self::Upstream(_) | Self::Service(_) => false,
        }
    }
}

impl Variant {
    pub(super) fn count_padding_bytes(&self) -> usize {
        let texts = self.edits.values().filter_map(RequestEdit::text);
        texts.map(Text::count_padding_bytes).sum()
    }

    /// A copy with `edit`, and without the earlier edits that it supersedes.
    pub(super) fn with(&self, input: &PluginInput, mut edit: RequestEdit) -> Self {
        // A constant from the plugin's code may be an API key, which reports must not show.
        if let Some(text) = edit.text_mut() {
            keys_in_code::hide(input, text);
        }
        let mut variant = self.clone();
        // A new answer of the service drops the edits of the old answer's fields. They could turn a
        // denial into an approval.
        if *input == PluginInput::Service {
            variant
                .edits
                .retain(|other, _| !matches!(other, PluginInput::ServiceField(_)));
        }
        // Setting `a.b` creates `a`, so an edit that sets `a` to `{}` is redundant.
        if let PluginInput::BodyField(path) = input
            && let Some((outer, _)) = path.rsplit_once('.')
        {
            let outer = PluginInput::BodyField(outer.to_owned());
            if variant.edits.get(&outer) == Some(&RequestEdit::Json("{}")) {
                variant.edits.remove(&outer);
            }
        }
        variant.edits.insert(input.clone(), edit);
        variant
    }

    pub(super) fn without(&self, input: &PluginInput) -> Self {
        let mut variant = self.clone();
        variant.edits.remove(input);
        variant
    }

    /// How the fake external service answers. `None` without an edit: it refuses the connection.
    pub(super) fn answer_kind(&self) -> Option<AnswerKind> {
        match self.edits.get(&PluginInput::Service) {
            Some(RequestEdit::Service(answer_kind)) => Some(*answer_kind),
            _ => None,
        }
    }

    /// When this variant is sent: first if the service refuses the connection or returns an error,
    /// last if it approves. Otherwise a plugin's cached approval could answer in place of a denial.
    pub(super) fn stage(&self) -> Stage {
        self.answer_kind().map_or(Stage::Refusal, AnswerKind::stage)
    }
}
