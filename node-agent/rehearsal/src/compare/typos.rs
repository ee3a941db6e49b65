//! Recognises a Lua error about a misspelt global or library field. It would occur on the real
//! gateway too, whatever data the rehearsal lacks.

use super::errors::{find_source, split_position};
use super::lines::tokens;
use crate::run::{Call, Run};

/// The starts of names whose fields are the same in a scratch Kong, unlike those of `kong.db`.
const LIBRARIES: [&str; 12] = [
    "kong.client.",
    "kong.log.",
    "kong.node.",
    "kong.request.",
    "kong.response.",
    "kong.router.",
    "kong.service.",
    "math.",
    "ngx.re.",
    "ngx.req.",
    "string.",
    "table.",
];

/// Whether the call failed on a global or library field that does not exist. False if that is
/// uncertain, and for an error outside the files of a tested plugin.
pub(super) fn is_typo(run: &Run, call: &Call) -> bool {
    let Some((text, line)) = find_source(run, call) else {
        return false;
    };
    match parse_nil_error(call) {
        Some(("global", name)) => {
            let mut files = run.sources[&call.plugin].values();
            !files.any(|file| may_define(&file.text, name))
        }
        Some(("field", name)) => {
            let line = text.lines().nth(line.saturating_sub(1));
            line.is_some_and(|line| is_field_of_library(line, name))
        }
        _ => false,
    }
}

/// Returns `global` and `chek` for `attempt to call global 'chek' (a nil value)`.
fn parse_nil_error(call: &Call) -> Option<(&str, &str)> {
    let (_, message) = split_position(call.expose_error()?)?;
    let (attempt, _) = message.split_once("' (a nil value)")?;
    let (action, name) = attempt.split_once(" '")?;
    Some((action.rsplit(' ').next()?, name))
}

/// Whether `source` may set the global `name`, directly or through `_G`. The name is then no typo:
/// the plugin may set it only after fetching data that the rehearsal lacks.
fn may_define(source: &str, name: &str) -> bool {
    source.contains("_G[")
        || source.contains("(_G,")
        || (source.contains(name) && has_definition(source, name))
}

fn has_definition(source: &str, name: &str) -> bool {
    let definitions = [[name, "="], [name, ","], ["function", name]];
    tokens::split(source)
        .windows(2)
        .any(|pair| definitions.contains(&[pair[0].text, pair[1].text]))
}

/// Whether `line` takes the field `name` from a library, and from nothing else.
fn is_field_of_library(line: &str, name: &str) -> bool {
    let paths = line.split(|sign: char| !sign.is_alphanumeric() && !matches!(sign, '_' | '.'));
    let uses =
        Vec::from_iter(paths.filter(|path| path.split('.').skip(1).any(|part| part == name)));
    !uses.is_empty()
        && uses
            .iter()
            .all(|path| LIBRARIES.iter().any(|library| path.starts_with(*library)))
}
