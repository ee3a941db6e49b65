//! Recognises a *typo*: an error about a name that no data of the real gateway can define.

use super::errors::split_position;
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

/// Such as `attempt to call global 'chek' (a nil value)`.
struct NilError<'a> {
    path: &'a str,
    line: usize,
    /// Such as `global` or `field`.
    kind: &'a str,
    name: &'a str,
}

impl<'a> NilError<'a> {
    fn parse(call: &'a Call) -> Option<Self> {
        let (position, message) = split_position(call.expose_error()?)?;
        let (path, line) = position.rsplit_once(':')?;
        let (attempt, _) = message.split_once("' (a nil value)")?;
        let (action, name) = attempt.split_once(" '")?;
        Some(Self {
            path,
            line: line.parse().ok()?,
            kind: action.rsplit(' ').next()?,
            name,
        })
    }
}

/// False in doubt, and for an error outside the files of a tested plugin.
pub(super) fn is_typo(run: &Run, call: &Call) -> bool {
    let (Some(error), Some(files)) = (NilError::parse(call), run.sources.get(&call.plugin)) else {
        return false;
    };
    let own_path = error.path.strip_prefix(&format!("{}/", call.plugin));
    let Some(file) = files.get(own_path.unwrap_or(error.path)) else {
        return false;
    };
    match error.kind {
        "global" => !files
            .values()
            .any(|file| may_define(&file.text, error.name)),
        "field" => {
            let line = file.text.lines().nth(error.line.saturating_sub(1));
            line.is_some_and(|line| is_field_of_library(line, error.name))
        }
        _ => false,
    }
}

/// A plugin may set a global once it has fetched its data.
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
