//! Lists the edits to try for one input of a plugin, such as a header or the upstream's status.
//! Those most likely to reveal a difference come first. Each edit makes a variant of a request.
//! A [`Text`] is a value together with its origin. `spell(None)` gives its characters.

use super::constants::{RankedConstants, extend_distinct};
use super::edit::{FORM, Framing, JSON, OBJECT, Payload, RequestEdit};
use super::inputs::is_named_by_client;
use super::service::AnswerKind;
use super::sizes::{Size, wrap_in_json};
use super::text::{Claims, Text, TextContent};
use super::upstream;
use crate::run::PluginInput;

const METHODS: [&str; 7] = ["OPTIONS", "HEAD", "PUT", "DELETE", "PATCH", "POST", "GET"];
/// Tried only if the code or the configuration has them.
const RARE_METHODS: [&str; 5] = ["PURGE", "PROPFIND", "QUERY", "REPORT", "SEARCH"];
/// Fits into nginx's buffers for headers, even if the plugin copies it into a response.
const LARGE_VALUE_BYTES: usize = 3000;
/// Malformed as a Lua pattern, a replacement, a format and an escape of a URL.
const MALFORMED: &str = "a%z(+[&\"%";
/// Numbers are small, because a plugin may take one for a delay. Addresses and names are reserved
/// for examples.
const TYPICAL_VALUES: [&str; 8] = [
    "-1",
    "192.0.2.1",
    ".",
    "0.5",
    "true",
    "https://invented.example",
    "192.0.2.1, 2001:db8::1",
    "00000000-0000-4000-8000-00000000000A",
];
const JSON_VALUES: [&str; 6] = ["null", "{}", "true", "false", "[]", "[{}]"];
/// Each prefix multiplies the values, so only the best few of both are combined.
const MAX_COMBINED: usize = 3;
const BEARER: &str = "Bearer ";
/// The prefixes in a plugin's code that count as authorization schemes. Others are more often the
/// start of a message.
const SCHEMES: [&str; 5] = ["bearer ", "token ", "apikey ", "key ", "jwt "];
const MULTIPART: &str =
    "--x\r\nContent-Disposition: form-data; name=\"name\"\r\n\r\nexample\r\n--x--\r\n";
/// Neither sorted nor likely to come out of a Lua table in this order.
const SEVERAL_ARGUMENTS: &str = "m=1&z=2&a=3&y=4&b=5";
const DEFAULT_BODY_BUFFER_BYTES: usize = 8 << 10;
/// A body above a larger buffer would take too much time and memory.
const MAX_BODY_BUFFER_BYTES: usize = 1 << 20;
/// nginx may have read this much of a body together with the headers.
const PREREAD_BYTES: usize = 10 << 10;

/// The values from the plugin's code and configuration that the variants of one request can use.
#[derive(Debug)]
pub struct Choices {
    /// Values from the code, and prefixes such as `Token `, the most promising first.
    pub constants: RankedConstants,
    /// Values from the configuration.
    pub configured: Vec<Text>,
    /// Numbers that may limit a length, the most promising first.
    pub sizes: Vec<Size>,
    /// The node's `client_body_buffer_size`; `None` stands for Kong's default.
    pub body_buffer_bytes: Option<usize>,
}

impl Choices {
    pub fn list_edits(&self, input: &PluginInput) -> Vec<RequestEdit> {
        match input {
            PluginInput::Method => self.list_methods(),
            PluginInput::Path => self.list_paths(),
            PluginInput::Arguments => vec![RequestEdit::Set(Text::fixed(SEVERAL_ARGUMENTS))],
            PluginInput::Body => interleave([
                self.list_bodies(),
                self.list_sized_bodies(&[Framing::ContentLength, Framing::Chunked]),
            ]),
            PluginInput::UpstreamBody => self.list_sized_bodies(&[Framing::ContentLength]),
            PluginInput::UpstreamStatus => upstream::list_replies(self.list_statuses())
                .into_iter()
                .map(RequestEdit::Upstream)
                .collect(),
            // The answer of a service that the plugin itself calls.
            PluginInput::Service => AnswerKind::list(self.list_statuses())
                .map(RequestEdit::Service)
                .collect(),
            // A header, an argument, a cookie, or a field of a body.
            _ => interleave([
                list_general(input),
                self.list_words()
                    .into_iter()
                    .map(RequestEdit::Set)
                    .collect(),
                [
                    self.list_derived_values(input),
                    self.list_near_misses(input),
                ]
                .concat(),
            ]),
        }
    }

    /// The configured values and the code's constants, in turns. [`TextContent::Word`] is none of
    /// these: it stands for a word that kctl invents.
    pub fn list_words(&self) -> Vec<Text> {
        interleave([self.configured.clone(), self.constants.values.clone()])
    }

    /// The numbers in the code and the configuration that may be statuses.
    fn list_statuses(&self) -> impl Iterator<Item = u16> {
        let words = self.list_words().into_iter();
        words
            .filter_map(|text| text.spell(None).parse().ok())
            .filter(|status| (201..600).contains(status))
    }

    /// Bodies that just meet and just exceed each possible size limit.
    fn list_sized_bodies(&self, framings: &[Framing]) -> Vec<RequestEdit> {
        let sizes = self.sizes.iter();
        sizes.flat_map(|size| size.list_bodies(framings)).collect()
    }

    /// Sets `text`. In an authorization header, it follows the code's scheme, or else `Bearer`.
    pub fn with_scheme(&self, input: &PluginInput, text: &Text) -> RequestEdit {
        if !is_authorization(input) {
            return RequestEdit::Set(text.clone());
        }
        let scheme = self
            .constants
            .prefixes
            .iter()
            .find(|prefix| SCHEMES.contains(&prefix.to_lowercase().as_str()));
        RequestEdit::Set(text.with_prefix(scheme.map_or(BEARER, String::as_str)))
    }

    /// Lists three kinds of value in turns: those behind a prefix such as `Bearer `, invented
    /// tokens, and those that just meet or exceed a configured length.
    fn list_derived_values(&self, input: &PluginInput) -> Vec<RequestEdit> {
        let scheme = if is_authorization(input) { BEARER } else { "" };
        let mut prefixes = vec![scheme];
        let in_code = self.constants.prefixes.iter().take(MAX_COMBINED);
        prefixes.extend(in_code.map(String::as_str));
        let mut contents = vec![Text::from(TextContent::Word)];
        contents.extend(self.configured.iter().take(MAX_COMBINED).cloned());
        let prefixed = contents.iter().flat_map(|content| {
            prefixes
                .iter()
                .map(move |prefix| content.with_prefix(prefix))
        });

        let mut texts = Vec::from_iter(prefixed);
        if matches!(
            input,
            PluginInput::Header(_) | PluginInput::Argument(_) | PluginInput::Cookie(_)
        ) {
            texts = interleave([texts, list_tokens(scheme)]);
        }
        // `source` names a field of the configuration. A size from the code has none, and
        // `constants` already has its values.
        let configured = self.sizes.iter().filter(|size| size.source.is_some());
        texts = interleave([texts, configured.flat_map(Size::list_values).collect()]);
        texts.into_iter().map(RequestEdit::Set).collect()
    }

    /// Configured values with one more character at either end, or sent more than once.
    fn list_near_misses(&self, input: &PluginInput) -> Vec<RequestEdit> {
        let configured = self.configured.iter().take(MAX_COMBINED);
        let mut edits = Vec::new();
        for text in configured.filter(|text| !text.is_number()) {
            edits.push(self.with_scheme(input, &text.with_suffix("x")));
            edits.push(self.with_scheme(input, &text.with_prefix("x")));
            edits.push(RequestEdit::Repeated(text.clone()));
        }
        edits
    }

    fn list_methods(&self) -> Vec<RequestEdit> {
        let words = Vec::from_iter(self.list_words().iter().map(|text| text.spell(None)));
        let rare = RARE_METHODS
            .into_iter()
            .filter(|method| words.iter().any(|word| word == method));
        METHODS
            .into_iter()
            .chain(rare)
            .map(|method| RequestEdit::Set(Text::fixed(method)))
            .collect()
    }

    /// Uses each word as a path, an extension or a segment. `Set` appends to the request's path,
    /// and `WholePath` replaces it.
    fn list_paths(&self) -> Vec<RequestEdit> {
        let mut paths = Vec::new();
        let mut segments = Vec::new();
        for text in self.list_words() {
            let word = text.spell(None);
            if word.starts_with('/') {
                let forms = [text.clone(), text.with_suffix("/x"), text.with_suffix("x")];
                paths.extend(forms.map(RequestEdit::WholePath));
                paths.extend([text.clone(), text.with_prefix("/x")].map(RequestEdit::Set));
            } else if word.starts_with('.') {
                paths.push(RequestEdit::Set(text.with_prefix("/x")));
            } else if !text.is_number() {
                segments.push(RequestEdit::Set(text.with_prefix("/")));
            }
        }
        let invented = [
            TextContent::Word.into(),
            TextContent::Empty.into(),
            Text::fixed("a/0/b.json"),
            Text::fixed(MALFORMED),
            Text::fixed("0"),
            Text::of_length(LARGE_VALUE_BYTES),
        ];
        let invented = invented.map(|text: Text| RequestEdit::Set(text.with_prefix("/")));
        interleave([invented.to_vec(), paths, segments])
    }

    fn list_bodies(&self) -> Vec<RequestEdit> {
        let padding = Text::from(TextContent::Padding(self.choose_large_body_bytes()));
        let bodies = [
            ("a JSON body", Some(JSON), Text::fixed(OBJECT)),
            ("a large body", Some(JSON), wrap_in_json(&padding)),
            ("an empty body", Some(JSON), Text::fixed("")),
            ("malformed JSON", Some(JSON), Text::fixed(r#"{"name":"#)),
            ("a form", Some(FORM), Text::fixed("name=example")),
            ("a body without a content type", None, Text::fixed(OBJECT)),
            ("a JSON array", Some(JSON), Text::fixed(r#"[{"id":1},2]"#)),
            ("a text body", Some("text/plain"), Text::fixed("example")),
            ("the JSON null", Some(JSON), Text::fixed("null")),
            ("an empty JSON object", Some(JSON), Text::fixed("{}")),
            ("a JSON number", Some(JSON), Text::fixed("0")),
            (
                "a charset in the content type",
                Some("application/json; charset=utf-8"),
                Text::fixed(OBJECT),
            ),
            (
                "a multipart form",
                Some("multipart/form-data; boundary=x"),
                Text::fixed(MULTIPART),
            ),
            ("a large form", Some(FORM), padding.with_prefix("padding=")),
        ];
        let chunked = [
            ("a chunked body", Some(JSON), Text::fixed(OBJECT)),
            ("a large chunked body", Some(JSON), wrap_in_json(&padding)),
        ];
        let with_framing = |framing: Framing| {
            move |(label, content_type, text): (&str, _, _)| {
                RequestEdit::Body(Payload {
                    text,
                    content_type,
                    framing,
                    label: label.to_owned(),
                })
            }
        };
        interleave([
            bodies.map(with_framing(Framing::ContentLength)).into(),
            chunked.map(with_framing(Framing::Chunked)).into(),
        ])
    }

    /// A size that makes nginx write the body to a file: what it has not read with the headers must
    /// exceed the buffer by a quarter.
    fn choose_large_body_bytes(&self) -> usize {
        let buffer = self
            .body_buffer_bytes
            .filter(|bytes| *bytes <= MAX_BODY_BUFFER_BYTES)
            .unwrap_or(DEFAULT_BODY_BUFFER_BYTES);
        buffer + buffer / 4 + PREREAD_BYTES
    }
}

pub fn is_authorization(input: &PluginInput) -> bool {
    matches!(input, PluginInput::Header(name) if name.ends_with("authorization"))
}

/// The edits that depend on neither the code nor the configuration.
fn list_general(input: &PluginInput) -> Vec<RequestEdit> {
    let mut edits = vec![
        RequestEdit::Set(TextContent::Word.into()),
        RequestEdit::Absent,
        RequestEdit::Repeated(TextContent::Word.into()),
        RequestEdit::Set(TextContent::Empty.into()),
        RequestEdit::Set(Text::fixed("0")),
        RequestEdit::Set(Text::fixed(MALFORMED)),
    ];
    // A header, an argument, a cookie, or a field of the request's body.
    if is_named_by_client(input) {
        edits.push(RequestEdit::Set(Text::of_length(LARGE_VALUE_BYTES)));
        edits.extend(TYPICAL_VALUES.map(|form| RequestEdit::Set(Text::fixed(form))));
    }
    let other_types = match input {
        PluginInput::Argument(_) => vec![RequestEdit::Valueless],
        PluginInput::BodyField(_)
        | PluginInput::UpstreamField(_)
        | PluginInput::ServiceField(_) => JSON_VALUES.map(RequestEdit::Json).to_vec(),
        _ => Vec::new(),
    };
    interleave([edits, other_types])
}

/// Invented JWTs behind `scheme`. An authorization header (`BEARER`) also gets a Basic login, a
/// malformed one, and the scheme without a token.
fn list_tokens(scheme: &str) -> Vec<Text> {
    let mut tokens = vec![Text::from(TextContent::Jwt(Claims::Usual)).with_prefix(scheme)];
    if scheme == BEARER {
        tokens.push(Text::of_login(
            TextContent::Word.into(),
            TextContent::Word.into(),
        ));
        tokens.push(Text::from(TextContent::Word).with_prefix("Basic "));
        tokens.push(Text::fixed(BEARER));
    }
    tokens.extend(
        [Claims::OnlyId, Claims::Expired]
            .map(|claims| Text::from(TextContent::Jwt(claims)).with_prefix(scheme)),
    );
    tokens
}

/// Takes from the lists in turns, and drops duplicates.
fn interleave<T: PartialEq, const N: usize>(lists: [Vec<T>; N]) -> Vec<T> {
    let longest = lists.iter().map(Vec::len).max().unwrap_or_default();
    let mut lists = lists.map(Vec::into_iter);
    let mut merged = Vec::new();
    for _ in 0..longest {
        extend_distinct(&mut merged, lists.iter_mut().filter_map(Iterator::next));
    }
    merged
}
