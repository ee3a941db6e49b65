//! Adds examples to a command's help, and cuts `-h` down to one screen.
//!
//! In `examples.txt`, each paragraph has a command's name in brackets and then its examples.

use clap::{Arg, ArgAction, Command};
use kctl_client::command_effect::CommandEffect;

use super::line::strip_option;
use super::path_of;

const EXAMPLES: &str = include_str!("examples.txt");

/// The screen that `-h` fits on.
const MAX_LINES: usize = 40;
const COLUMNS: usize = 80;

/// Options that matter for every command that has them, the most important first.
const COMMON_OPTIONS: [&str; 7] = [
    "all-nodes",
    "dry-run",
    "yes",
    "group",
    "route",
    "service",
    "consumer",
];

/// Commands that their parent's `-h` names without a description.
const RARE_COMMANDS: &[&str] = &[
    "conf",
    "completion",
    "context",
    "version",
    "plugin keygen",
    "plugin sign",
    "plugin versions",
    "plugin bundle",
    "plugin push",
    "plugin outdated",
    "plugin promote",
    "plugin pull",
    "plugin diff",
    "plugin prune",
    "plugin disable",
    "plugin enable",
    "plugin pin",
    "plugin unpin",
];

/// The lines of a command's examples, with their comments.
pub fn find_examples(command: &Command) -> &'static str {
    let title = format!("[{}]\n", path_of(command).join(" "));
    EXAMPLES
        .split("\n\n")
        .find_map(|paragraph| paragraph.strip_prefix(&title))
        .unwrap_or_default()
        .trim_end()
}

fn add_examples(command: &Command) -> Command {
    let examples = find_examples(command);
    if examples.is_empty() {
        return command.clone();
    }
    let is_top_level = path_of(command).is_empty();
    let title = if is_top_level {
        "Try these first; they need no Kong:"
    } else {
        "Examples:"
    };
    let style = command.get_styles().get_header();
    // Text in the template is never wrapped, so the examples can be copied at any width.
    command.clone().help_template(format!(
        "{{about-with-newline}}\n{style}{title}{style:#}\n{examples}\n\n\
         {{usage-heading}} {{usage}}\n\n{{all-args}}{{after-help}}"
    ))
}

/// The command with its whole help, in which the options that most people use come first.
pub fn lead_with_common(command: &Command) -> Command {
    let examples = find_examples(command);
    add_examples(command).mut_args(|arg| {
        let is_common = is_essential(&arg, examples)
            || arg
                .get_long()
                .is_some_and(|name| COMMON_OPTIONS.contains(&name));
        // Options without a heading come first. So remove the heading of a common one, and give one
        // to the command's other options if its examples show which matter.
        let needs_heading = !examples.is_empty() && !command.has_subcommands();
        match arg.get_help_heading() {
            _ if is_common && !arg.is_global_set() => arg.help_heading(None::<&'static str>),
            None if needs_heading => arg.help_heading("More options"),
            _ => arg,
        }
    })
}

/// The command with the options of its examples, and as many common ones as fit on the screen.
pub fn shorten(command: &Command) -> Command {
    let mut optional = list_common_options(command);
    loop {
        let short = show_only(command, &optional);
        let text = short.clone().term_width(COLUMNS).render_help().to_string();
        if text.lines().count() <= MAX_LINES || optional.is_empty() {
            return short.max_term_width(COLUMNS);
        }
        // Try again without the least important option.
        optional.pop();
    }
}

/// The long names of the options that `-h` shows if there is room, the most important first.
fn list_common_options(command: &Command) -> Vec<&str> {
    if command.is_subcommand_required_set() {
        return Vec::new();
    }
    let mut names = COMMON_OPTIONS.to_vec();
    if supports_local(command) {
        names.push("local");
    }
    // Options under a heading are shared with other commands.
    let own = command
        .get_arguments()
        .filter(|arg| arg.get_help_heading().is_none() && !prints_and_exits(arg));
    names.extend(own.filter_map(Arg::get_long));
    names.push("output");
    names
}

/// Whether the command can work on this machine's Kong, without a cluster.
fn supports_local(command: &Command) -> bool {
    // Such as `plugin` and `install`.
    let path = path_of(command);
    let noun = path.first().copied().unwrap_or_default();
    let verb = path.get(1).copied().unwrap_or_default();
    let effect_on_local_kong = CommandEffect::of(noun, verb);
    effect_on_local_kong.is_some()
}

fn prints_and_exits(arg: &Arg) -> bool {
    matches!(arg.get_action(), ArgAction::Help | ArgAction::Version)
}

/// Whether `-h` shows the argument in any case.
fn is_essential(arg: &Arg, examples: &str) -> bool {
    let mut words = examples.split_whitespace();
    arg.is_positional()
        || arg.is_required_set()
        || words.any(|word| strip_option(arg, word).is_some())
}

fn is_rare(command: &Command) -> bool {
    RARE_COMMANDS.contains(&path_of(command).join(" ").as_str())
}

/// Hides rare subcommands, and each option that is neither essential nor in `optional`.
fn show_only(command: &Command, optional: &[&str]) -> Command {
    let examples = find_examples(command);
    add_examples(command)
        .mut_args(|arg| {
            let is_shown = is_essential(&arg, examples)
                || arg.get_long().is_some_and(|name| optional.contains(&name));
            let is_hidden = arg.is_hide_set() || !is_shown;
            // All options share one list, with the global ones last.
            let order = if arg.is_global_set() {
                usize::MAX
            } else {
                arg.get_display_order()
            };
            arg.hide(is_hidden)
                .display_order(order)
                .help_heading(None::<&'static str>)
        })
        .mut_subcommands(|child| {
            let is_hidden = child.is_hide_set() || child.get_name() == "help" || is_rare(&child);
            child.hide(is_hidden)
        })
        .after_help(render_footer(command))
}

fn render_footer(command: &Command) -> String {
    let name = command.get_bin_name().unwrap_or(command.get_name());
    let rare: Vec<_> = command
        .get_subcommands()
        .filter(|child| is_rare(child))
        .map(Command::get_name)
        .collect();
    if rare.is_empty() {
        format!("All options: {name} --help")
    } else {
        format!(
            "More commands: {}\nAll commands and options: {name} --help",
            rare.join(", ")
        )
    }
}
