//! Generates `docs/reference/cli.md`: commands, options and defaults from the clap tree; exit codes
//! from [`kctl_client::fail`].

use std::collections::BTreeMap;

use clap::{Command, CommandFactory as _};
use kctl_client::fail::EXIT_CODES;

use super::options::{SHARED, escape_markup, render_section, render_table};
use super::{anchor, escape_cell};
use crate::cli::Cli;
use crate::usage;

const HEAD: &str = "\
# Command line

<!-- Generated; regenerate it: cargo run --bin kctl -- manual --markdown docs/reference -->

One executable holds `kctl` and the two daemons. `kctl-control-plane` and `kctl-node-agent` are links to it;
`kctl control-plane` and `kctl node-agent` do the same.

Every command also takes the [options of all commands](#options-of-all-commands). `-h` shows its examples and common options, `--help` all options.

| Command | What it does |
|---|---|
";

const CONTEXTS: &str = "
## Contexts

A context names the members of one control plane. kctl uses the first that is given:

1. `--server URL` or `KCTL_SERVER`; repeat the option, or separate URLs by commas
2. the context that `--context NAME` or `KCTL_CONTEXT` names, from the [context file](configuration.md#context-file)
3. the context that the file names as `current`
4. `http://127.0.0.1:7101`

Any member will do: kctl finds the leader by itself. It shows the context's token, or that of `KCTL_TOKEN`; see
[security](security.md).
";

/// Environment variables without an option: name, reader, meaning.
const VARIABLES: [(&str, &str, &str); 18] = [
    (
        "KCTL_CONFIG",
        "`kctl`",
        "The context file, instead of `~/.config/kctl/config.toml`",
    ),
    (
        "KCTL_TOKEN",
        "`kctl`",
        "The token to show, instead of that of the context",
    ),
    ("KCTL_TOKEN_FILE", "`kctl`", "A file with that token"),
    (
        "KCTL_KONNECT_URL",
        "`kctl`",
        "The control plane in [Konnect](konnect.md) whose schemas follow the releases",
    ),
    (
        "KCTL_KONNECT_GROUP",
        "`kctl`",
        "The group of its data planes, instead of `default`",
    ),
    ("KCTL_KONNECT_TOKEN", "`kctl`", "The token for Konnect"),
    (
        "KCTL_KONNECT_TOKEN_FILE",
        "`kctl`",
        "A file with that token",
    ),
    (
        "KCTL_LOCAL_DIR",
        "`kctl --local`",
        "The [directory](without-a-cluster.md#the-directory) for its state and the plugins' files",
    ),
    (
        "KCTL_FALLBACK_DIR",
        "`kctl-node-agent run`",
        "An export to [start with](containers.md#a-fallback) if no member answers",
    ),
    (
        "KCTL_JOIN_TOKEN_FILE",
        "`kctl-node-agent run`",
        "A file with the join token",
    ),
    ("KCTL_GROUP", "`kctl-node-agent run`", "The node's group"),
    (
        "KCTL_DIR",
        "`kctl-node-agent run`",
        "The directory for its state and the plugins' files",
    ),
    (
        "KCTL_FORGET_AFTER",
        "`kctl-node-agent run`",
        "How long the node may be silent before it is forgotten",
    ),
    (
        "KCTL_BEST_EFFORT",
        "`kctl-node-agent run`",
        "`true` has the effect of `--best-effort`",
    ),
    (
        "KCTL_WAIT",
        "`kctl-node-agent run`",
        "The value of `--wait`",
    ),
    (
        "KCTL_LOG",
        "the daemons",
        "What is logged, e.g. `debug` or `info,openraft=debug`",
    ),
    (
        "KCTL_NODE",
        "`kctl-node-agent run`, [hooks](configuration.md#hooks)",
        "The node's name. The agent sets it for hooks",
    ),
    (
        "KCTL_HOOK",
        "[hooks](configuration.md#hooks)",
        "Set by the agent: `drain` or `undrain`",
    ),
];

pub fn render() -> String {
    let commands = list_commands();
    let mut text = HEAD.to_owned();
    for (name, command) in &commands {
        let about = command
            .get_about()
            .map(|about| escape_cell(&escape_markup(&about.to_string())));
        text += &format!(
            "| [`{name}`](#{}) | {} |\n",
            anchor(name),
            about.unwrap_or_default()
        );
    }

    text += CONTEXTS;
    text += "\n## Exit codes\n\n| Code | Meaning |\n|---|---|\n";
    for (code, meaning) in EXIT_CODES {
        text += &format!("| {code} | {} |\n", escape_cell(meaning));
    }
    text += "\nThe daemons end with 0 after a signal, 1 after an error and 64 for wrong usage.\n";

    text += "\n## Environment variables\n\n| Variable | Read by | Meaning |\n|---|---|---|\n";
    for (variable, VariableRow { readers, meaning }) in list_variables(&commands) {
        text += &format!("| `{variable}` | {} | {meaning} |\n", readers.join(", "));
    }

    text += &render_common_options(&commands);
    for (name, command) in &commands {
        text += &describe_command(name, command);
    }
    text
}

/// The tables of the options that all commands have, and of those that several share.
fn render_common_options(commands: &[(String, Command)]) -> String {
    let kctl = Cli::command();
    let global: Vec<_> = kctl
        .get_arguments()
        .filter(|arg| arg.is_global_set())
        .collect();
    let mut text = format!("\n## Options of all commands\n\n{}", render_table(&global));
    // Each set of shared options gets one table, taken from the first command that has the set.
    for shared in &*SHARED {
        let args = commands
            .iter()
            .map(|(_, command)| shared.of_command(command))
            .find(|args| !args.is_empty());
        text += &format!(
            "\n## {}\n\n{}",
            shared.title,
            render_table(&args.unwrap_or_default())
        );
    }
    text
}

/// Every command that can be run, by its full name, in the order of `--help`.
fn list_commands() -> Vec<(String, Command)> {
    let mut kctl = Cli::command();
    kctl.build();
    let mut all = Vec::new();
    for command in usage::list_commands(&kctl) {
        if !command.is_subcommand_required_set() {
            let name = command.get_bin_name().unwrap_or_default();
            all.push((name.to_owned(), command.clone()));
        }
    }
    let agent = kctl_node_agent::DAEMON;
    let daemons = [
        ("kctl-control-plane", kctl_control_plane::DAEMON.command()),
        ("kctl-node-agent", agent.command()),
        (
            "kctl-node-agent sync",
            kctl_node_agent::boot_gate::command(agent),
        ),
        (
            "kctl-node-agent run",
            kctl_node_agent::container::command(agent),
        ),
        (
            "kctl-node-agent copy-to",
            kctl_node_agent::container::install::command(agent),
        ),
    ];
    all.extend(daemons.map(|(name, command)| (name.to_owned(), command)));
    all
}

/// A row in the table of environment variables.
struct VariableRow {
    /// The commands that read the variable.
    readers: Vec<String>,
    meaning: String,
}

/// Lists the [`VARIABLES`] and the variables that stand for an option, by name.
fn list_variables(commands: &[(String, Command)]) -> BTreeMap<String, VariableRow> {
    let mut rows = BTreeMap::new();
    for (variable, reader, meaning) in VARIABLES {
        let row = VariableRow {
            readers: vec![reader.to_owned()],
            meaning: meaning.to_owned(),
        };
        rows.insert(variable.to_owned(), row);
    }

    for (name, command) in commands {
        for arg in command.get_arguments() {
            let (Some(variable), Some(long)) = (arg.get_env(), arg.get_long()) else {
                continue;
            };
            let reader = if arg.is_global_set() {
                "`kctl`".to_owned()
            } else {
                format!("`{name}`")
            };
            let row = rows
                .entry(variable.to_string_lossy().into_owned())
                .or_insert_with(|| VariableRow {
                    readers: Vec::new(),
                    meaning: format!("The same as `--{long}`"),
                });
            if !row.readers.contains(&reader) {
                row.readers.push(reader);
            }
        }
    }
    rows
}

fn describe_command(name: &str, command: &Command) -> String {
    let long = command.get_long_about().or(command.get_about());
    let long = long
        .map(|about| escape_markup(&about.to_string()))
        .unwrap_or_default();
    let mut text = format!("\n## {name}\n\n{long}\n\n");
    let aliases: Vec<_> = command
        .get_visible_aliases()
        .map(|alias| format!("`{alias}`"))
        .collect();
    if !aliases.is_empty() {
        text += &format!("Another name for it: {}.\n\n", aliases.join(", "));
    }
    text += &render_section(name, command);
    if let Some(after) = command.get_after_help() {
        text += &format!("\n{}\n", escape_markup(&after.to_string()));
    }
    text
}
