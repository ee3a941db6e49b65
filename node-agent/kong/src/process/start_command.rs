//! Finds the command that starts Kong: in its systemd unit, or among the processes above a Kong in
//! the foreground. A `kong start` from a shell leaves no trace.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::path::{Path, PathBuf};

use kctl_host::guarded;

use super::unit::SystemdUnit;
use super::{ProcessTree, working_directory};
use crate::process;

/// Kong's option for a custom nginx template.
pub const TEMPLATE_OPTION: &str = "--nginx-conf";
/// A program that starts Kong can copy the pid file here, to state that it set no `KONG_…`
/// variables.
const PLAIN_START: &str = "pids/plain-start.pid";

/// The commands that may start Kong, each split into words. `tree` is `None` while Kong is down.
fn commands(prefix: &Path, tree: Option<&ProcessTree>) -> Vec<Vec<String>> {
    let mut commands = SystemdUnit::of(prefix, tree)
        .map(|unit| unit.commands())
        .unwrap_or_default();
    if let Some(tree) = tree {
        commands.extend(process::ancestor_commands(tree.master.pid));
    }
    commands
}

/// The custom nginx template that Kong is started with, if its command is visible.
pub fn template(prefix: &Path, tree: Option<&ProcessTree>) -> Option<PathBuf> {
    let commands = commands(prefix, tree);
    let templates = commands.iter().filter_map(|words| template_in(words));
    templates
        .map(|path| working_directory::of(prefix).join(path))
        .find(|path| path.is_file())
}

/// Reads `--nginx-conf PATH` or `--nginx-conf=PATH`.
fn template_in(words: &[String]) -> Option<&str> {
    let mut words = words.iter();
    while let Some(word) = words.next() {
        if word == TEMPLATE_OPTION {
            return words.next().map(|path| trim_shell_syntax(path));
        }
        if let Some((TEMPLATE_OPTION, path)) = word.split_once('=') {
            return Some(trim_shell_syntax(path));
        }
    }
    None
}

/// A word from a script of `sh -c` may look like `'/etc/template';`.
fn trim_shell_syntax(word: &str) -> &str {
    word.trim_matches(['"', '\'', ';'])
}

/// Whether kctl sees the variables that Kong is started with. A script or a supervisor in between
/// may set its own.
pub fn is_visible(prefix: &Path, tree: Option<&ProcessTree>) -> bool {
    if tree.is_some_and(|tree| was_started_without_variables(prefix, tree)) {
        return true;
    }
    commands(prefix, tree)
        .iter()
        .any(|words| runs_kong_directly(words))
}

/// Whether [`PLAIN_START`] has the pid of the running master.
fn was_started_without_variables(prefix: &Path, tree: &ProcessTree) -> bool {
    let text = guarded::read_to_string(prefix.join(PLAIN_START)).unwrap_or_default();
    text.trim().parse::<i32>() == Ok(tree.master.pid)
}

fn runs_kong_directly(words: &[String]) -> bool {
    let program = words.first().and_then(|path| path.rsplit('/').next());
    matches!(program, Some("kong" | "nginx"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_template_is_found_in_each_spelling() {
        for (line, found) in [
            ("kong start --nginx-conf /etc/t -c k", Some("/etc/t")),
            ("kong start --nginx-conf-flags a --nginx-conf=t", Some("t")),
            (
                "sh -c kong prepare --nginx-conf '/etc/t'; nginx",
                Some("/etc/t"),
            ),
            ("kong start --nginx-conf", None),
            ("kong start", None),
        ] {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            assert_eq!(template_in(&words), found, "{line}");
        }
    }
}
