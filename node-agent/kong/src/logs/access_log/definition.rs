//! Finds the definition of a `log_format` among nginx's directives.

use kctl_log_format::{Escape, Format};

use crate::conf::nginx_conf::{self, Directive};

/// The name of the format that nginx defines itself.
pub(super) const COMBINED: &str = "combined";

pub(crate) fn find_format(name: &str, directives: &[Directive]) -> Option<Format> {
    if name == COMBINED {
        return Format::combined();
    }

    // The directive is `log_format NAME [escape=MODE] 'TEXT' 'MORE TEXT'…;`.
    let definition = directives.iter().find(|directive| {
        directive.name == "log_format" && directive.first() == name && !directive.is_in("stream")
    })?;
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
    Format::parse(text.trim_matches('\n'), escape)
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
