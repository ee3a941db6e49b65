//! A command line that clap has not accepted, split into its leading words and the rest.

use std::ffi::OsString;
use std::fmt;

use clap::{Arg, Command};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TypedLine {
    /// The words that may name a command. Global options may have stood between them.
    pub words: Vec<String>,
    pub rest: Vec<String>,
}

impl TypedLine {
    /// `args` begins with the program.
    pub fn split(root: &Command, args: &[OsString]) -> Self {
        let mut line = Self::default();
        let mut args = args
            .iter()
            .skip(1)
            .map(|arg| arg.to_string_lossy().into_owned());
        while let Some(arg) = args.next() {
            // Read `kctl help plugin` as `kctl plugin --help`. After a command without subcommands,
            // `help` is an operand.
            if arg == "help" && line.find_command(root).has_subcommands() {
                line.rest.push("--help".to_owned());
            } else if arg.starts_with('-') {
                let kind = classify_option(root, &arg);
                line.rest.push(arg);
                match kind {
                    OptionKind::Global => {}
                    OptionKind::GlobalBeforeValue => line.rest.extend(args.next()),
                    // After an option of the command itself, no word names a command.
                    OptionKind::OfCommand => line.rest.extend(args.by_ref()),
                }
            } else {
                line.words.push(arg);
            }
        }
        line
    }

    /// The deepest command that the words name.
    pub fn find_command<'a>(&self, root: &'a Command) -> &'a Command {
        let mut command = root;
        for word in &self.words {
            match command.find_subcommand(word) {
                Some(child) => command = child,
                None => break,
            }
        }
        command
    }

    /// Whether the line has `-h`, and not `--help`. The caller must know that it has one of them.
    pub fn asks_for_short_help(&self) -> bool {
        !self.rest.iter().any(|arg| arg == "--help")
    }

    /// Replaces the first `count` words with a command's name. The others become its operands.
    pub fn with_command(&self, count: usize, path: &[&str]) -> Self {
        Self {
            words: path.iter().map(|word| (*word).to_owned()).collect(),
            rest: [&self.words[count..], &self.rest[..]].concat(),
        }
    }

    pub fn to_args(&self) -> Vec<OsString> {
        let args = self.words.iter().chain(&self.rest).map(OsString::from);
        std::iter::once("kctl".into()).chain(args).collect()
    }
}

enum OptionKind {
    /// A global option that is complete in one argument, such as `-ojson`.
    Global,
    /// A global option whose value is the next argument, such as `-o` in `-o json`.
    GlobalBeforeValue,
    OfCommand,
}

fn classify_option(root: &Command, text: &str) -> OptionKind {
    for option in root.get_arguments().filter(|option| option.is_global_set()) {
        match strip_option(option, text) {
            Some("") if option.get_action().takes_values() => return OptionKind::GlobalBeforeValue,
            Some(_) => return OptionKind::Global,
            None => {}
        }
    }
    OptionKind::OfCommand
}

/// If `text` is this option, returns what is attached to its name, as `json` is in `-ojson`.
pub fn strip_option<'a>(option: &Arg, text: &'a str) -> Option<&'a str> {
    match text.strip_prefix("--") {
        Some(long) => long
            .strip_prefix(option.get_long()?)
            .filter(|attached| attached.is_empty() || attached.starts_with('=')),
        None => text.strip_prefix('-')?.strip_prefix(option.get_short()?),
    }
}

/// The line may end up in the log of a pipeline, so `…` stands for values that can be secret:
/// tokens, assigned values, URLs and free text.
impl fmt::Display for TypedLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "kctl {}", self.words.join(" "))?;
        let mut previous = "";
        for arg in &self.rest {
            if is_token_option(previous) {
                f.write_str(" …")?;
            } else {
                write!(f, " {}", hide_secret(arg))?;
            }
            previous = arg;
        }
        Ok(())
    }
}

fn hide_secret(arg: &str) -> String {
    match arg.split_once('=') {
        None if is_plain(arg) => arg.to_owned(),
        Some((name, value)) if is_plain(name) => {
            let is_harmless_option = name.starts_with("--") && !is_token_option(name);
            if is_harmless_option && is_plain(value) {
                arg.to_owned()
            } else {
                format!("{name}=…")
            }
        }
        _ => "…".to_owned(),
    }
}

fn is_token_option(arg: &str) -> bool {
    arg.starts_with("--") && arg.ends_with("-token")
}

/// Whether the text looks like a name or a path, and not like a URL or a sentence.
fn is_plain(text: &str) -> bool {
    !text.is_empty()
        && text
            .chars()
            .all(|c| c.is_alphanumeric() || "./_-@%,+".contains(c))
}
