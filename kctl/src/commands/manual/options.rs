//! Formats the options of a command as Markdown tables for `docs/reference/cli.md`. Options that
//! several commands share have one common table.

use std::sync::LazyLock;

use clap::builder::PossibleValue;
use clap::{Arg, ArgAction, ArgGroup, Args, Command};
use kctl_client::options::{FlowArgs, LintPolicyArgs, RolloutArgs, TargetArgs};
use kctl_install::source::args::SourceArgs;

use super::escape_cell;

/// Arguments that several commands share, with the heading of their table.
pub(super) struct SharedOptions {
    pub title: &'static str,
    /// A command with only these arguments. Its first group is named after their struct.
    template: Command,
}

pub(super) static SHARED: LazyLock<[SharedOptions; 5]> = LazyLock::new(|| {
    [
        SharedOptions::of::<SourceArgs>("Source options"),
        SharedOptions::of::<LintPolicyArgs>("Linter options"),
        SharedOptions::of::<TargetArgs>("Target options"),
        SharedOptions::of::<RolloutArgs>("Rollout options"),
        SharedOptions::of::<FlowArgs>("Operation options"),
    ]
});

impl SharedOptions {
    fn of<A: Args>(title: &'static str) -> Self {
        Self {
            title,
            template: A::augment_args(Command::new(title)),
        }
    }

    /// Whether `command` has `arg` from these shared options.
    ///
    /// clap adds an `ArgGroup` to a command for each flattened struct. But that group lists no
    /// arguments if the struct flattens another. So this checks that `command` has the group, and
    /// looks for the argument in the template.
    fn contains(&self, command: &Command, arg: &Arg) -> bool {
        let struct_id = self.template.get_groups().next().map(ArgGroup::get_id);
        let command_has_struct = command
            .get_groups()
            .any(|group| Some(group.get_id()) == struct_id);
        let struct_has_arg = self
            .template
            .get_arguments()
            .any(|shared| shared.get_id() == arg.get_id());
        command_has_struct && struct_has_arg && !arg.is_positional()
    }

    /// These options, as `command` has them.
    pub fn of_command<'a>(&self, command: &'a Command) -> Vec<&'a Arg> {
        own_arguments(command)
            .filter(|arg| self.contains(command, arg))
            .collect()
    }
}

/// The arguments of this command, without those that all commands have.
fn own_arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|arg| {
        let made_by_clap = matches!(arg.get_action(), ArgAction::Help | ArgAction::Version);
        !(arg.is_global_set() || arg.is_hide_set() || made_by_clap)
    })
}

/// The command's usage, its own options, and links to the tables of the others.
pub(super) fn render_section(name: &str, command: &Command) -> String {
    let (shared_args, specific_args): (Vec<_>, Vec<_>) = own_arguments(command)
        .partition(|arg| SHARED.iter().any(|shared| shared.contains(command, arg)));
    let mut text = format!("```text\n{}\n```\n", render_usage(name, command));
    if !specific_args.is_empty() {
        text += &format!("\n{}", render_table(&specific_args));
    }
    if !shared_args.is_empty() {
        let links = SHARED
            .iter()
            .filter(|shared| !shared.of_command(command).is_empty());
        let links: Vec<_> = links
            .map(|shared| format!("[{}](#{})", shared.title, super::anchor(shared.title)))
            .collect();
        text += &format!("\nAlso: {}.\n", links.join(", "));
    }
    text
}

fn render_usage(name: &str, command: &Command) -> String {
    let mut words = vec![name.to_owned()];
    let (required, optional): (Vec<_>, Vec<_>) = own_arguments(command)
        .filter(|arg| !arg.is_positional())
        .partition(|arg| arg.is_required_set());
    words.extend(required.into_iter().map(format_option));
    if !optional.is_empty() {
        words.push("[OPTIONS]".into());
    }
    for arg in command.get_positionals() {
        let dots = if matches!(arg.get_action(), ArgAction::Append) {
            "..."
        } else {
            ""
        };
        let value = value_name(arg);
        words.push(if arg.is_required_set() {
            format!("<{value}>{dots}")
        } else {
            format!("[{value}]{dots}")
        });
    }
    words.join(" ")
}

fn value_name(arg: &Arg) -> String {
    let named = arg
        .get_value_names()
        .and_then(<[_]>::first)
        .map(ToString::to_string);
    named.unwrap_or_else(|| arg.get_id().as_str().to_uppercase())
}

/// The option as users type it: `--node NODE`, `--yes`, `--set-nginx[=BOOL]`.
fn format_option(arg: &Arg) -> String {
    let Some(long) = arg.get_long() else {
        return value_name(arg);
    };
    if !arg.get_action().takes_values() {
        return format!("--{long}");
    }
    let is_value_optional = arg
        .get_num_args()
        .is_some_and(|range| range.min_values() == 0);
    if is_value_optional {
        format!("--{long}[={}]", value_name(arg))
    } else {
        format!("--{long} {}", value_name(arg))
    }
}

pub(super) fn render_table(args: &[&Arg]) -> String {
    let mut text = "| Option | Default | Meaning |\n|---|---|---|\n".to_owned();
    for arg in args {
        let short = arg
            .get_short()
            .map(|short| format!("`-{short}`, "))
            .unwrap_or_default();
        text += &format!(
            "| {short}`{}` | {} | {} |\n",
            escape_cell(&format_option(arg)),
            describe_default(arg),
            describe_meaning(arg)
        );
    }
    text
}

fn describe_default(arg: &Arg) -> String {
    if arg.is_required_set() {
        return "required".into();
    }
    let values: Vec<_> = arg
        .get_default_values()
        .iter()
        .map(|value| value.to_string_lossy())
        .collect();
    match values.join(",") {
        value if value.is_empty() || !arg.get_action().takes_values() => String::new(),
        value => format!("`{}`", escape_cell(&value)),
    }
}

/// The help text, followed by the possible values with their help texts.
fn describe_meaning(arg: &Arg) -> String {
    let help = arg
        .get_long_help()
        .or(arg.get_help())
        .map(ToString::to_string)
        .unwrap_or_default();
    let mut text = escape_cell(&escape_markup(&help));
    let values: Vec<_> = arg
        .get_possible_values()
        .into_iter()
        .filter(|value| !value.is_hide_set())
        .collect();
    let has_choices = values
        .iter()
        .any(|value| !matches!(value.get_name(), "true" | "false"));
    if arg.get_action().takes_values() && has_choices {
        let separator = match text.as_str() {
            "" => "",
            sentence if sentence.ends_with('.') => " ",
            _ => ". ",
        };
        let choices: Vec<_> = values.iter().map(describe_choice).collect();
        text += &format!("{separator}One of {}", choices.join(", "));
    }
    text
}

fn describe_choice(value: &PossibleValue) -> String {
    let name = value.get_name();
    match value.get_help() {
        Some(help) => format!(
            "`{name}` ({})",
            escape_cell(&escape_markup(&help.to_string()))
        ),
        None => format!("`{name}`"),
    }
}

/// Escapes `<` outside code spans, where it would start markup.
pub(super) fn escape_markup(text: &str) -> String {
    // Every second part is inside backticks.
    let parts = text.split('`').enumerate();
    let parts = parts.map(|(i, part)| {
        if i % 2 == 0 {
            part.replace('<', "&lt;")
        } else {
            part.to_owned()
        }
    });
    parts.collect::<Vec<_>>().join("`")
}
