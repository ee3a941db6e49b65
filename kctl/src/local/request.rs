//! Knows which commands take `--local`, and what each needs of the daemons.

use std::path::PathBuf;

use clap::ArgMatches;
use clap::parser::ValueSource;
use kctl_shared::codes::Code;

use crate::cli::Cli;
use crate::command_effect::Effect;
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
