//! Checks that a command line is valid with `--local`, and finds what it needs of the member and
//! the agent that kctl then runs inside its own process.
//!
//! The rules cover many commands, so they use clap's untyped matches. In `kctl plugin install`, the
//! *noun* is `plugin` and the *verb* is `install`.

use std::path::PathBuf;

use clap::ArgMatches;
use clap::parser::ValueSource;
use kctl_shared::codes::Code;

use crate::cli::Cli;
use crate::command_effect::Effect;
use crate::fail::{CliError, Outcome};

/// Options that make no sense with `--local`: their ids, and how users type them.
const CLUSTER_OPTIONS: [(&str, &str); 6] = [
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
    /// The command installs or removes plugins, or would do so without `--dry-run`.
    pub changes_plugins: bool,
    /// kctl compares the traffic before and after the change.
    pub is_watched: bool,
    /// An undo may end harm to clients, so it waits as little as possible.
    pub is_undo: bool,
}

impl Request {
    /// `None` if the command needs no embedded daemons.
    pub fn of(cli: &Cli, matches: &ArgMatches) -> Outcome<Option<Self>> {
        let (noun, noun_matches) = matches.subcommand().unwrap_or(("", matches));
        let (verb, args) = noun_matches.subcommand().unwrap_or(("", noun_matches));
        // clap rejects a question about an id that the command does not have, so look for it first.
        let is_given = |id: &str| {
            args.ids().any(|known| known == id)
                && args.value_source(id) == Some(ValueSource::CommandLine)
        };
        let usage_error = |message: String, hint: &str| {
            Err(CliError::usage(Code::TARGET_REQUIRED, message, hint))
        };

        let conf = cli.global.conf.clone();
        let prefix = cli.global.prefix.clone();
        if !cli.global.local {
            // These commands have `--conf` or `--prefix` as options of their own.
            let has_own_options = matches!((noun, verb), ("doctor" | "conf", _) | ("node", "init"));
            if has_own_options || (conf.is_none() && prefix.is_none()) {
                return Ok(None);
            }
            return usage_error(
                "--conf and --prefix need --local".into(),
                "add --local, or leave them out",
            );
        }

        // `kctl doctor --local` examines Kong directly.
        if noun == "doctor" {
            return Ok(None);
        }
        let Some(usual_effect) = Effect::of(noun, verb) else {
            let command = [noun, verb].join(" ");
            let message = format!("kctl {} does not take --local", command.trim());
            return usage_error(message, "leave --local out");
        };
        let effect = if is_given("dry_run") {
            Effect::Reads
        } else {
            usual_effect
        };

        // These commands name their node or group with an argument of the same id.
        let is_operand = |id: &str| matches!((noun, id), ("node", "nodes") | ("group", "group"));
        if let Some((_, option)) = CLUSTER_OPTIONS
            .into_iter()
            .find(|(id, _)| is_given(id) && !is_operand(id))
        {
            return usage_error(
                format!("{option} is for a cluster, and --local uses none"),
                "leave one of them out",
            );
        }

        let is_undo = verb == "undo";
        // `kctl node …` only adopts or repairs what exists, so it needs no traffic to compare with.
        let is_watched = effect == Effect::Changes
            && noun != "node"
            && !is_undo
            && !is_given("no_traffic_check");
        let changes_plugins = noun == "plugin" && usual_effect == Effect::Changes;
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
