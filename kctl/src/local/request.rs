//! Knows which commands take `--local`, and what each needs of the daemons.

use std::path::PathBuf;

use clap::ArgMatches;
use clap::parser::ValueSource;
use kctl_shared::codes::Code;

use crate::cli::Cli;
use crate::fail::{CliError, Outcome};

/// Options that make no sense with `--local`: their ids, and how users type them.
const FOR_CLUSTERS: [(&str, &str); 6] = [
    ("all_nodes", "--all-nodes"),
    ("nodes", "--node"),
    ("group", "--group"),
    ("server", "--server"),
    ("context", "--context"),
    ("detach", "--detach"),
];

/// What a command does to Kong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Nothing, except that an interrupted change is finished.
    Reads,
    /// The command changes Kong, and repairs edits of kctl's files and settings.
    Changes,
    /// It is about an operation, so it must not wait for that to end.
    Steers,
}

impl Effect {
    /// `None` for a command that needs a cluster, or neither a cluster nor a Kong.
    fn of(noun: &str, verb: &str) -> Option<Self> {
        match (noun, verb) {
            ("plugin", "install" | "upgrade" | "remove" | "disable" | "enable" | "undo")
            | ("config", "set" | "delete" | "adopt" | "apply" | "undo")
            | ("node", "adopt" | "reconcile" | "unhold")
            | ("apply", _) => Some(Self::Changes),
            (
                "plugin",
                "list" | "get" | "history" | "outdated" | "pull" | "diff" | "pin" | "unpin"
                | "lint" | "export",
            )
            | ("node", "list" | "get" | "hold")
            | ("config" | "group" | "status" | "diff" | "audit", _) => Some(Self::Reads),
            ("operation", _) => Some(Self::Steers),
            _ => None,
        }
    }
}

#[derive(Debug)]
pub struct Request {
    pub conf: Option<PathBuf>,
    pub prefix: Option<PathBuf>,
    pub effect: Effect,
    pub changes_plugins: bool,
    /// The change is checked on traffic.
    pub is_watched: bool,
    /// It may end harm, so it waits as little as possible.
    pub is_undo: bool,
}

impl Request {
    /// `None` without `--local`, and for commands that have these options for themselves.
    pub fn of(cli: &Cli, matches: &ArgMatches) -> Outcome<Option<Self>> {
        let (noun, above) = matches.subcommand().unwrap_or(("", matches));
        let (verb, args) = above.subcommand().unwrap_or(("", above));
        let is_given = |id: &str| {
            args.ids().any(|known| known == id)
                && args.value_source(id) == Some(ValueSource::CommandLine)
        };
        let usage = |message: String, hint: &str| {
            Err(CliError::usage(Code::TARGET_REQUIRED, message, hint))
        };

        let conf = cli.global.conf.clone();
        let prefix = cli.global.prefix.clone();
        let has_own_options = matches!((noun, verb), ("doctor" | "conf", _) | ("node", "init"));
        let effect = match (cli.global.local, Effect::of(noun, verb)) {
            (false, _) if has_own_options || (conf.is_none() && prefix.is_none()) => {
                return Ok(None);
            }
            (false, _) => {
                return usage(
                    "--conf and --prefix need --local".into(),
                    "add --local, or leave them out",
                );
            }
            (true, _) if noun == "doctor" => return Ok(None),
            (true, None) => {
                return usage(
                    format!(
                        "kctl {} does not take --local",
                        [noun, verb].join(" ").trim()
                    ),
                    "leave --local out",
                );
            }
            (true, Some(_)) if is_given("dry_run") => Effect::Reads,
            (true, Some(effect)) => effect,
        };
        // These commands name their node or group with an argument of the same id.
        let is_operand = |id: &str| matches!((noun, id), ("node", "nodes") | ("group", "group"));
        if let Some((_, option)) = FOR_CLUSTERS
            .into_iter()
            .find(|(id, _)| is_given(id) && !is_operand(id))
        {
            return usage(
                format!("{option} is for a cluster, and --local uses none"),
                "leave one of them out",
            );
        }

        let is_undo = verb == "undo";
        let is_watched = effect == Effect::Changes
            && noun != "node"
            && !is_undo
            && !is_given("no_traffic_check");
        let changes_plugins = noun == "plugin" && Effect::of(noun, verb) == Some(Effect::Changes);
        Ok(Some(Self {
            conf,
            prefix,
            effect,
            changes_plugins,
            is_watched,
            is_undo,
        }))
    }
}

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
