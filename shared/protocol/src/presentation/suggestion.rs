//! The commands that kctl suggests in hints and messages.
//!
//! Hints cross the wire and the disk as plain strings, so a command travels inside its sentence.
//! [`SuggestedCommand`] writes a command, [`find_commands`] finds it in a text again, and
//! [`CommandMention::parse`] restores its structure.

mod notation;

use std::fmt::{self, Display};

pub use notation::{CommandMention, before_commands, find_commands, shorten};

/// The top-level commands that need a second word, as in `plugin install`.
const COMMANDS_WITH_VERB: [&str; 9] = [
    "auth",
    "cluster",
    "conf",
    "config",
    "context",
    "group",
    "node",
    "operation",
    "plugin",
];

/// A kctl command line. It displays as a user types it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SuggestedCommand {
    /// For example `status` or `plugin install`.
    subcommand: String,
    arguments: Vec<String>,
    target: Vec<Target>,
    /// Kept apart, so that the command displays its words in their original order.
    arguments_after_target: Vec<String>,
}

/// An option that says where a command acts.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Target {
    AllNodes,
    Node(String),
    Group(String),
    Local,
}

impl SuggestedCommand {
    pub fn new(subcommand: &str) -> Self {
        Self {
            subcommand: subcommand.to_owned(),
            ..Self::default()
        }
    }

    /// Reads the words after `kctl`.
    fn from_words(words: &str) -> Self {
        let mut words = words.split(' ').peekable();
        let noun = words.next().unwrap_or_default();
        let mut command = Self::new(noun);
        // The verb of `audit` is optional.
        if (COMMANDS_WITH_VERB.contains(&noun) || noun == "audit")
            && let Some(verb) = words.next_if(|word| !word.starts_with('-'))
        {
            command.subcommand = format!("{noun} {verb}");
        }

        while let Some(word) = words.next() {
            let takes_value = matches!(word, "--node" | "--group");
            let value = if takes_value { words.next() } else { None };
            command = match (word, value) {
                ("--all-nodes", _) => command.all_nodes(),
                ("--local", _) => command.with_target(Target::Local),
                ("--node", Some(node)) => command.node(node),
                ("--group", Some(group)) => command.explicit_group(group),
                _ => command.arg(word),
            };
        }
        command
    }

    /// Appends an operand, an option or an option's value.
    pub fn arg(mut self, argument: impl Display) -> Self {
        if self.target.is_empty() {
            self.arguments.push(argument.to_string());
        } else {
            self.arguments_after_target.push(argument.to_string());
        }
        self
    }

    pub fn all_nodes(self) -> Self {
        self.with_target(Target::AllNodes)
    }

    pub fn node(self, node: impl Display) -> Self {
        self.with_target(Target::Node(node.to_string()))
    }

    /// Adds `--group`, except for the default group, which requests may leave out.
    pub fn group(self, group: impl Display) -> Self {
        match group.to_string().as_str() {
            "" | "default" => self,
            group => self.explicit_group(group),
        }
    }

    /// Adds `--group`, even for the default group.
    pub fn explicit_group(self, group: impl Display) -> Self {
        self.with_target(Target::Group(group.to_string()))
    }

    /// Replaces the target with `--local`. Without a target, it stands before all arguments.
    pub fn local(mut self) -> Self {
        if self.target.is_empty() {
            self.arguments_after_target = std::mem::take(&mut self.arguments);
        }
        self.target = vec![Target::Local];
        self
    }

    fn with_target(mut self, target: Target) -> Self {
        self.target.push(target);
        self
    }

    /// The words of the subcommand. The verb is empty for a command such as `status`.
    pub fn noun_and_verb(&self) -> (&str, &str) {
        self.subcommand
            .split_once(' ')
            .unwrap_or((&self.subcommand, ""))
    }

    /// Whether this only names a family of commands, as `kctl plugin` does.
    pub fn lacks_verb(&self) -> bool {
        COMMANDS_WITH_VERB.contains(&self.subcommand.as_str())
    }

    /// The options of the target, each after a space.
    pub fn target_options(&self) -> String {
        self.target
            .iter()
            .map(|target| match target {
                Target::AllNodes => " --all-nodes".to_owned(),
                Target::Node(node) => format!(" --node {node}"),
                Target::Group(group) => format!(" --group {group}"),
                Target::Local => " --local".to_owned(),
            })
            .collect()
    }

    pub fn has_argument(&self, wanted: &str) -> bool {
        self.arguments
            .iter()
            .chain(&self.arguments_after_target)
            .any(|argument| argument == wanted)
    }
}

impl Display for SuggestedCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "kctl {}", self.subcommand)?;
        for argument in &self.arguments {
            write!(f, " {argument}")?;
        }
        f.write_str(&self.target_options())?;
        for argument in &self.arguments_after_target {
            write!(f, " {argument}")?;
        }
        Ok(())
    }
}

impl From<SuggestedCommand> for String {
    fn from(command: SuggestedCommand) -> Self {
        command.to_string()
    }
}
