//! Recognises a Lua error about a misspelt global or library field. It would occur on the real
//! gateway too, whatever data the rehearsal lacks.

use super::errors::{find_source, split_position};
use super::lines::tokens;
use crate::run::{Call, Run};

/// Libraries that have the same fields in the rehearsal's Kong as in the real one. A field that is
/// missing elsewhere, as in `kong.db`, may exist on the real gateway.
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
    let Some((source, line_number)) = find_source(run, call) else {
        return false;
    };
    match parse_nil_error(call) {
        Some(("global", name)) => {
            let mut files = run.sources[&call.plugin].values();
            !files.any(|file| may_define(&file.text, name))
        }
        Some(("field", name)) => {
            let line = source.lines().nth(line_number.saturating_sub(1));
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

/// Whether `source` may set the global `name`, directly, as `_G[…]` or with `rawset(_G, …)`. The
/// name is then no typo: the plugin may set it only after fetching data that the rehearsal lacks.
fn may_define(source: &str, name: &str) -> bool {
    source.contains("_G[")
        || source.contains("(_G,")
        || (source.contains(name) && has_definition(source, name))
}

/// Looks for `name = …`, for `name, other = …` (or any such list), and for `function name`.
fn has_definition(source: &str, name: &str) -> bool {
    let definitions = [[name, "="], [name, ","], ["function", name]];
    tokens::split(source)
        .array_windows()
        .any(|[one, next]| definitions.contains(&[one.text, next.text]))
}

/// Whether `line` takes the field `name` from a library, and from nothing else.
fn is_field_of_library(line: &str, name: &str) -> bool {
    let dotted_names =
        line.split(|sign: char| !sign.is_alphanumeric() && !matches!(sign, '_' | '.'));
    let has_field = |path: &str| path.split('.').skip(1).any(|field| field == name);
    let uses = Vec::from_iter(dotted_names.filter(|path| has_field(path)));
    !uses.is_empty()
        && uses
            .iter()
            .all(|path| LIBRARIES.iter().any(|library| path.starts_with(*library)))
}
