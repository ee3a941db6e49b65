//! Adapts the commands that kctl suggests in hints and messages for `--local`.

use crate::command_effect::Effect;

/// Rewrites the commands in a text, which members and agents word for a cluster, so that they have `--local`.
pub fn advice(text: &str) -> String {
    let mut parts = text.split("kctl ");
    let start = parts.next().unwrap_or_default().to_owned();
    parts.fold(start, |done, command| {
        format!("{done}kctl {}", with_local(command))
    })
}

/// `command` is the text after `kctl `, up to the next one.
fn with_local(command: &str) -> String {
    let mut words = command.splitn(3, |c: char| !c.is_ascii_lowercase());
    let noun = words.next().unwrap_or_default();
    let verb = words.next().unwrap_or_default();
    let has_verb = matches!(noun, "plugin" | "config" | "operation" | "node" | "group");
    let needs_no_kong =
        matches!(verb, "lint" | "export") && noun == "plugin" && !command.contains("--installed");
    let takes_it = noun == "doctor" || Effect::of(noun, verb).is_some();
    if !takes_it || needs_no_kong || command.contains("--local") || (has_verb && verb.is_empty()) {
        return command.to_owned();
    }

    let target = ["--all-nodes", "--node local", "--group default"]
        .into_iter()
        .find(|target| command.contains(target));
    let (name, rest) = command.split_at(noun.len() + if has_verb { 1 + verb.len() } else { 0 });
    target.map_or_else(
        || format!("{name} --local{rest}"),
        |target| command.replacen(target, "--local", 1),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_names_commands_that_work_without_a_cluster() {
        for (text, expected) in [
            (
                "undo: kctl plugin undo x --all-nodes\n",
                "undo: kctl plugin undo x --local\n",
            ),
            (
                "kctl plugin list; or kctl status.",
                "kctl plugin list --local; or kctl status --local.",
            ),
            (
                "kctl operation status 01 -w",
                "kctl operation status --local 01 -w",
            ),
            ("kctl doctor --node local", "kctl doctor --local"),
            (
                "kctl plugin lint --installed",
                "kctl plugin lint --local --installed",
            ),
        ] {
            assert_eq!(advice(text), expected);
            assert_eq!(advice(expected), expected);
        }
        for text in [
            "kctl explain X",
            "kctl plugin lint",
            "kctl configures it",
            "kctl node init",
            "kctl ✔",
        ] {
            assert_eq!(advice(text), text);
        }
    }
}
