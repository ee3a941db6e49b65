//! Chooses which inputs of a request to vary, such as a header or the upstream's status.
//!
//! A rehearsal edits a planned request, the [`Base`], to reach more of a plugin's code. The edited
//! request is a variant. It sets the inputs that the plugin was seen to read, except those that the
//! request needs to match its route or to log in ([`Base::may_vary`]).

use super::base::{Base, is_token};
use super::constants::extend_distinct;
use super::text::{INVENTED, Text, TextContent};
use crate::run::PluginInput;

/// How many constants from a plugin's code are tried as names, if it iterates over all headers or
/// arguments.
const MAX_GUESSED_NAMES: usize = 3;

/// Whether the input is a part of the client's request, and not of an answer from the upstream,
/// or from a service that the plugin calls.
pub fn is_of_client(input: &PluginInput) -> bool {
    is_named_by_client(input)
        || matches!(
            input,
            PluginInput::Method | PluginInput::Path | PluginInput::Arguments | PluginInput::Body
        )
}

/// Whether the input is a part of the client's request that has a name.
pub fn is_named_by_client(input: &PluginInput) -> bool {
    matches!(
        input,
        PluginInput::Header(_)
            | PluginInput::Argument(_)
            | PluginInput::Cookie(_)
            | PluginInput::BodyField(_)
    )
}

pub fn find_name(input: &PluginInput) -> Option<&str> {
    match input {
        PluginInput::Header(name)
        | PluginInput::Argument(name)
        | PluginInput::Cookie(name)
        | PluginInput::BodyField(name)
        | PluginInput::UpstreamHeader(name)
        | PluginInput::UpstreamField(name)
        | PluginInput::ServiceField(name) => Some(name),
        _ => None,
    }
}

/// The inputs to vary if kctl cannot see what the plugin reads, as with a plugin in Go: the
/// headers and arguments that its configurations seem to name, and some common ones.
pub fn list_usual(base: &Base) -> Vec<PluginInput> {
    let mut inputs = base.configured.inputs.clone();
    inputs.extend(
        ["authorization", "x-api-key", "apikey"].map(|name| PluginInput::Header(name.into())),
    );
    inputs.extend([
        PluginInput::Argument(INVENTED.into()),
        PluginInput::Method,
        PluginInput::Path,
        PluginInput::Body,
        PluginInput::UpstreamStatus,
    ]);
    inputs
}

/// Lists the inputs in `read` that a variant may set. If the plugin has read a part of a body or of
/// a reply, the whole is listed too. `UpstreamStatus` stands for the upstream's whole reply.
pub fn list_settable(read: &[PluginInput], base: &Base) -> Vec<PluginInput> {
    let mut inputs = Vec::new();
    for input in read {
        let settable = match input {
            // These name no single value that a variant could set. `guess` covers `Headers`.
            PluginInput::Headers | PluginInput::Timers | PluginInput::State => Vec::new(),
            PluginInput::Header(name)
                if matches!(
                    name.as_str(),
                    "content-type" | "content-length" | "transfer-encoding"
                ) =>
            {
                vec![PluginInput::Body, input.clone()]
            }
            PluginInput::BodyField(_) => vec![PluginInput::Body, input.clone()],
            PluginInput::UpstreamBody => {
                vec![PluginInput::UpstreamStatus, PluginInput::UpstreamBody]
            }
            PluginInput::UpstreamHeader(name) if name == "content-length" => {
                vec![PluginInput::UpstreamStatus, PluginInput::UpstreamBody]
            }
            PluginInput::UpstreamHeader(_) | PluginInput::UpstreamField(_) => {
                vec![PluginInput::UpstreamStatus, input.clone()]
            }
            PluginInput::ServiceField(_) => vec![PluginInput::Service, input.clone()],
            _ => vec![input.clone()],
        };
        extend_distinct(&mut inputs, settable);
    }
    inputs.retain(|input| base.may_vary(input));
    inputs
}

/// Guesses the names that a plugin looks for if it reads all headers, the whole query or the raw
/// body at once. `constants` are those in its code.
pub fn guess(read: &[PluginInput], base: &Base, constants: &[Text]) -> Vec<PluginInput> {
    let names = Vec::from_iter(constants.iter().filter_map(read_as_name));
    let mut inputs = Vec::new();
    if read.contains(&PluginInput::Headers) {
        let headers = names.iter().filter(|name| name.contains('-'));
        inputs.push(PluginInput::Header(format!("x-{INVENTED}")));
        inputs.extend(
            headers
                .take(MAX_GUESSED_NAMES)
                .map(|name| PluginInput::Header(name.to_lowercase())),
        );
    }
    if read.contains(&PluginInput::Arguments) {
        inputs.push(PluginInput::Argument(INVENTED.into()));
        inputs.extend(
            names
                .into_iter()
                .take(MAX_GUESSED_NAMES)
                .map(PluginInput::Argument),
        );
    }
    // It may look for the names in its configurations too.
    if read.contains(&PluginInput::Headers) || read.contains(&PluginInput::Arguments) {
        extend_distinct(&mut inputs, base.configured.inputs.iter().cloned());
    }
    let reads_field = read
        .iter()
        .any(|input| matches!(input, PluginInput::BodyField(_)));
    if read.contains(&PluginInput::Body) && !reads_field {
        inputs.push(PluginInput::BodyField(INVENTED.into()));
    }
    inputs.retain(|input| base.may_vary(input) && !read.contains(input));
    inputs
}

/// The constant, if it could be the name of a header or an argument.
fn read_as_name(text: &Text) -> Option<String> {
    match &text.content {
        TextContent::Constant(name) if is_token(name) && !text.is_number() => Some(name.clone()),
        _ => None,
    }
}
