//! Checks that a command line is valid with `--local`, and finds what it needs of the member and
//! the agent that kctl then runs inside its own process.
//!
//! The rules cover many commands, so they use clap's untyped matches.

use clap::ArgMatches;
use clap::parser::ValueSource;
use kctl_client::command_effect::CommandEffect;
use kctl_client::options::FlowArgs;
use kctl_client::{CliError, CommandOutcome};
use kctl_protocol::codes::Code;
use kctl_setup::local::LocalRequest;

use crate::cli::{Cli, CliCommand, PluginCommand};

/// Options that make no sense with `--local`: their ids, and how users type them.
const CLUSTER_OPTIONS: [(&str, &str); 6] = [
    ("all_nodes", "--all-nodes"),
    ("nodes", "--node"),
    ("group", "--group"),
    ("server", "--server"),
    ("context", "--context"),
    ("detach", "--detach"),
];

/// `None` if the command needs no embedded daemons.
pub fn read_request(cli: &mut Cli, matches: &ArgMatches) -> CommandOutcome<Option<LocalRequest>> {
    let line = CommandLine::of(matches);
    let conf = cli.global.conf.clone();
    let prefix = cli.global.prefix.clone();
    if !cli.global.local {
        if conf.is_some() || prefix.is_some() {
            line.ensure_takes_paths_without_local()?;
        }
        return Ok(None);
    }
    // `kctl doctor --local` examines Kong directly.
    if line.noun == "doctor" {
        return Ok(None);
    }

    let usual_effect = line.find_usual_effect()?;
    let effect = if line.has_option("dry_run") {
        CommandEffect::Reads
    } else {
        usual_effect
    };
    line.ensure_no_cluster_option()?;
    Ok(Some(LocalRequest {
        conf,
        prefix,
        effect,
        changes_plugins: line.noun == "plugin" && usual_effect == CommandEffect::Changes,
        may_rehearse: line.may_rehearse(usual_effect),
        is_watched: effect == CommandEffect::Changes && line.compares_traffic(),
        is_undo: line.noun == "undo",
        retry_key: build_retry_key(&mut cli.command),
    }))
}

struct CommandLine<'a> {
    /// `plugin` in `kctl plugin install`.
    noun: &'a str,
    /// `install` there; empty for a command such as `kctl status`.
    verb: &'a str,
    args: &'a ArgMatches,
}

impl<'a> CommandLine<'a> {
    fn of(matches: &'a ArgMatches) -> Self {
        let (noun, noun_matches) = matches.subcommand().unwrap_or(("", matches));
        let (verb, args) = noun_matches.subcommand().unwrap_or(("", noun_matches));
        Self { noun, verb, args }
    }

    /// Whether the user has typed the option. A default or an environment variable does not count.
    fn has_option(&self, id: &str) -> bool {
        // clap rejects a question about an id that the command does not have, so look for it first.
        self.args.ids().any(|other| other == id)
            && self.args.value_source(id) == Some(ValueSource::CommandLine)
    }

    /// Only a few commands have `--conf` or `--prefix` as options of their own.
    fn ensure_takes_paths_without_local(&self) -> CommandOutcome {
        match (self.noun, self.verb) {
            ("doctor" | "conf", _) | ("node", "init") => Ok(()),
            _ => Err(usage_error(
                "--conf and --prefix need --local",
                "add --local, or leave them out",
            )),
        }
    }

    /// What the command does to Kong without `--dry-run`. Fails if it does not take `--local`.
    fn find_usual_effect(&self) -> CommandOutcome<CommandEffect> {
        CommandEffect::of(self.noun, self.verb).ok_or_else(|| {
            let command = [self.noun, self.verb].join(" ");
            let message = format!("kctl {} does not take --local", command.trim());
            usage_error(&message, "leave --local out")
        })
    }

    fn ensure_no_cluster_option(&self) -> CommandOutcome {
        for (id, option) in CLUSTER_OPTIONS {
            // In `kctl node hold NODE`, for example, NODE has the same id as `--node` elsewhere.
            let is_operand = matches!((self.noun, id), ("node", "nodes") | ("group", "group"));
            if self.has_option(id) && !is_operand {
                let message = format!("{option} is for a cluster, and --local uses none");
                return Err(usage_error(&message, "leave one of them out"));
            }
        }
        Ok(())
    }

    fn may_rehearse(&self, usual_effect: CommandEffect) -> bool {
        // A rehearsal tests a change in a temporary Kong. An adoption changes no request, and needs
        // none.
        let affects_requests = usual_effect == CommandEffect::Changes && self.verb != "adopt";
        self.has_option("rehearse") || (affects_requests && self.compares_traffic())
    }

    fn compares_traffic(&self) -> bool {
        match (self.noun, self.verb) {
            // `kctl node …` only adopts or repairs what exists.
            ("node", _) => false,
            // An undo must not wait for a measurement.
            ("undo", _) => false,
            _ => !self.has_option("no_traffic_check"),
        }
    }
}

fn usage_error(message: &str, hint: &str) -> CliError {
    CliError::usage(Code::TARGET_REQUIRED, message, hint)
}

/// Returns a key that is equal for repeats of the command, and the flags with its request id. A
/// killed undo or removal must get the same id when it is repeated, or it would act twice.
fn identify_undo_or_removal(command: &mut CliCommand) -> Option<(String, &mut FlowArgs)> {
    match command {
        CliCommand::Plugin(PluginCommand::Remove(args)) => {
            let removal = &mut args.removal;
            let key = format!(
                "remove {:?} {:?} {:?}",
                removal.names, args.step, removal.rollout
            );
            Some((key, &mut removal.flow))
        }
        CliCommand::Undo(args) => {
            let overrides = [args.force_config, args.force_migrations, args.configs_gone];
            let key = format!(
                "change undo {:?} {:?} {:?} {overrides:?} {:?}",
                args.id, args.to, args.plugins, args.rollout
            );
            Some((key, &mut args.flow))
        }
        _ => None,
    }
}

fn build_retry_key(command: &mut CliCommand) -> Option<String> {
    let (key, flow) = identify_undo_or_removal(command)?;
    // A dry run changes nothing, and the user's own --request-id already marks a retry.
    if flow.dry_run || flow.request_id.is_some() {
        return None;
    }
    Some(format!("{key} {:?}", flow.reason))
}

/// Gives an undo or a removal the request id that its repeats share.
pub fn set_request_id(command: &mut CliCommand, id: String) {
    if let Some((_, flow)) = identify_undo_or_removal(command) {
        flow.request_id = Some(id);
    }
}
