//! Finds the definition of a `log_format` among nginx's directives.

use std::collections::BTreeMap;

use kctl_log_format::{Escape, LogFormat};

use crate::conf::nginx_conf::{self, Directive};

/// The name of the format that nginx defines itself.
pub(super) const COMBINED: &str = "combined";
/// The format `basic`, which Kong's template defines for the stream proxy.
const BASIC_TEXT: &str =
    "$remote_addr [$time_local] $protocol $status $bytes_sent $bytes_received $session_time";

pub(crate) fn find_format(name: &str, directives: &[Directive]) -> Option<LogFormat> {
    if name == COMBINED {
        return LogFormat::combined();
    }

    let definition = directives.iter().find(|directive| {
        directive.name == "log_format" && directive.first() == name && !directive.is_in("stream")
    })?;
    parse_definition(definition)
}

/// The formats of the stream proxy, by name.
pub(super) fn list_stream_formats(directives: &[Directive]) -> BTreeMap<&str, LogFormat> {
    let defined = directives
        .iter()
        .filter(|directive| directive.name == "log_format" && directive.is_in("stream"))
        .filter_map(|directive| Some((directive.first(), parse_definition(directive)?)));
    let default = LogFormat::parse(BASIC_TEXT, Escape::Default).map(|format| ("basic", format));
    default.into_iter().chain(defined).collect()
}

/// Parses `log_format NAME [escape=MODE] 'TEXT' 'MORE TEXT'…;`.
fn parse_definition(definition: &Directive) -> Option<LogFormat> {
    let (escape, first_text) = match definition.args.get(1)?.as_str() {
        "escape=default" => (Escape::Default, 2),
        "escape=json" => (Escape::Json, 2),
        "escape=none" => (Escape::None, 2),
        _ => (Escape::Default, 1),
    };
    let text: String = definition.args[first_text..]
        .iter()
        .map(|part| close_last_variable(nginx_conf::unescape(part)))
        .collect();
    LogFormat::parse(text.trim_matches('\n'), escape)
}

/// Puts braces around a variable at the end of `part`, so that the next part cannot extend it.
fn close_last_variable(part: String) -> String {
    match part.rsplit_once('$') {
        Some((before, name)) if name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') => {
            format!("{before}${{{name}}}")
        }
        _ => part,
    }
}
