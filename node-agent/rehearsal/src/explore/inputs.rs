//! Turns what a plugin has read into the inputs that a variant can set.

use super::base::{Base, is_token};
use super::constants::extend_distinct;
use super::text::{Content, INVENTED, Text};
use crate::run::Input;

/// How many constants are tried as names, if a plugin walks through all headers or arguments.
const MAX_GUESSED_NAMES: usize = 3;

/// Whether the client sets it, and not a stub.
pub fn is_of_client(input: &Input) -> bool {
    is_named_by_client(input)
        || matches!(
            input,
            Input::Method | Input::Path | Input::Arguments | Input::Body
        )
}

pub fn is_named_by_client(input: &Input) -> bool {
    matches!(
        input,
        Input::Header(_) | Input::Argument(_) | Input::Cookie(_) | Input::BodyField(_)
    )
}

pub fn find_name(input: &Input) -> Option<&str> {
    match input {
        Input::Header(name)
        | Input::Argument(name)
        | Input::Cookie(name)
        | Input::BodyField(name)
        | Input::UpstreamHeader(name)
        | Input::UpstreamField(name)
        | Input::ServiceField(name) => Some(name),
        _ => None,
    }
}

/// The inputs for a plugin whose reading is not observed, such as one in Go.
pub fn list_usual(base: &Base) -> Vec<Input> {
    let mut inputs = base.configured.inputs.clone();
    inputs.extend(["authorization", "x-api-key", "apikey"].map(|name| Input::Header(name.into())));
    inputs.extend([
        Input::Argument(INVENTED.into()),
        Input::Method,
        Input::Path,
        Input::Body,
        Input::UpstreamStatus,
    ]);
    inputs
}

/// The inputs in `read`, and the bodies and replies that hold them.
pub fn list_settable(read: &[Input], base: &Base) -> Vec<Input> {
    let mut inputs = Vec::new();
    for input in read {
        let settable = match input {
            Input::Headers | Input::Timers | Input::State => Vec::new(),
            Input::Header(name)
                if matches!(
                    name.as_str(),
                    "content-type" | "content-length" | "transfer-encoding"
                ) =>
            {
                vec![Input::Body, input.clone()]
            }
            Input::BodyField(_) => vec![Input::Body, input.clone()],
            Input::UpstreamBody => vec![Input::UpstreamStatus, Input::UpstreamBody],
            Input::UpstreamHeader(name) if name == "content-length" => {
                vec![Input::UpstreamStatus, Input::UpstreamBody]
            }
            Input::UpstreamHeader(_) | Input::UpstreamField(_) => {
                vec![Input::UpstreamStatus, input.clone()]
            }
            Input::ServiceField(_) => vec![Input::Service, input.clone()],
            _ => vec![input.clone()],
        };
        extend_distinct(&mut inputs, settable);
    }
    inputs.retain(|input| base.may_vary(input));
    inputs
}

/// Guesses names for a plugin that has taken all headers, the whole query or the raw body.
pub fn guess(read: &[Input], base: &Base, constants: &[Text]) -> Vec<Input> {
    let names = Vec::from_iter(constants.iter().filter_map(read_as_name));
    let mut inputs = Vec::new();
    if read.contains(&Input::Headers) {
        let headers = names.iter().filter(|name| name.contains('-'));
        inputs.push(Input::Header(format!("x-{INVENTED}")));
        inputs.extend(
            headers
                .take(MAX_GUESSED_NAMES)
                .map(|name| Input::Header(name.to_lowercase())),
        );
    }
    if read.contains(&Input::Arguments) {
        inputs.push(Input::Argument(INVENTED.into()));
        inputs.extend(
            names
                .into_iter()
                .take(MAX_GUESSED_NAMES)
                .map(Input::Argument),
        );
    }
    if !inputs.is_empty() {
        extend_distinct(&mut inputs, base.configured.inputs.iter().cloned());
    }
    let reads_field = read
        .iter()
        .any(|input| matches!(input, Input::BodyField(_)));
    if read.contains(&Input::Body) && !reads_field {
        inputs.push(Input::BodyField(INVENTED.into()));
    }
    inputs.retain(|input| base.may_vary(input) && !read.contains(input));
    inputs
}

fn read_as_name(text: &Text) -> Option<String> {
    match &text.content {
        Content::Constant(name) if is_token(name) && !text.is_number() => Some(name.clone()),
        _ => None,
    }
}
