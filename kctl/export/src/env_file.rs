//! Writes kong.env so that a shell, systemd, Compose and Docker read the same values.

use std::collections::BTreeMap;

pub const ENVIRONMENT_FILE: &str = "kong.env";

/// The lines of kong.env, each as `NAME=VALUE`.
pub fn format_assignments(environment: &BTreeMap<String, String>) -> impl Iterator<Item = String> {
    environment
        .iter()
        .map(|(name, value)| format_assignment(name, value))
}

fn format_assignment(name: &str, value: &str) -> String {
    // kong.env must work in a shell and with `docker run --env-file`. A shell needs quotes around
    // the Lua path, but Docker keeps them in the value. So write `";/dir/?.lua;;"`: under Docker,
    // each quote is then a separate entry of the path, which matches no file.
    if name == "KONG_LUA_PACKAGE_PATH" {
        return format!("{name}={}", double_quote(&format!(";{value}")));
    }
    let is_plain = value
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || ",._-/".contains(c));
    if is_plain {
        format!("{name}={value}")
    } else if value.contains('\'') {
        // systemd does not read `'\''` as a shell does.
        format!("{name}={}", double_quote(value))
    } else {
        format!("{name}='{value}'")
    }
}

fn double_quote(value: &str) -> String {
    let mut quoted = String::from('"');
    for c in value.chars() {
        if matches!(c, '"' | '\\' | '$' | '`') {
            quoted.push('\\');
        }
        quoted.push(c);
    }
    quoted + "\""
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_with_single_quotes_gets_double_quotes() {
        assert_eq!(
            format_assignment("A", r#"X-Note 'a "b" $host'"#),
            r#"A="X-Note 'a \"b\" \$host'""#
        );
    }
}
