//! Collects the texts in which the parent module's tests look for suggested `kctl …` commands:
//! string literals, help texts, templates, deployment files and Markdown. Each reader strips the
//! syntax of its kind of file, so that a command looks as a user would see it.

use std::fs;

use kctl_protocol::codes;
use kctl_protocol::suggestion::SuggestedCommand;
use regex::Regex;

use crate::commands::manual::render_pages;
use crate::commands::manual::tests::{list_files, repository_root};

/// Stands for a value that is only known at run time.
pub const PLACEHOLDER: &str = "VALUE";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// kctl prints it, perhaps adapted for `--local`.
    Message,
    /// Sentences, which may name a command without its arguments.
    Prose,
    /// A code block, whose commands must be complete.
    Script,
}

pub struct Text {
    /// The file, code or command that has the text.
    pub origin: String,
    pub content: String,
    pub kind: Kind,
}

impl Text {
    fn new(origin: &str, content: impl Into<String>, kind: Kind) -> Self {
        Self {
            origin: origin.to_owned(),
            content: content.into(),
            kind,
        }
    }
}

fn replace(text: &str, pattern: &str, replacement: &str) -> String {
    Regex::new(pattern)
        .unwrap()
        .replace_all(text, replacement)
        .into_owned()
}

fn read_files(directory: &str, suffix: &str) -> Vec<Text> {
    let root = repository_root();
    let mut files = Vec::new();
    for path in list_files(&root.join(directory), suffix) {
        let origin = path.strip_prefix(&root).unwrap().to_string_lossy();
        files.push(Text::new(
            &origin,
            fs::read_to_string(&path).unwrap(),
            Kind::Prose,
        ));
    }
    files
}

/// The product's Rust files, without their tests.
fn read_product_code() -> Vec<Text> {
    let mut files = Vec::new();
    for directory in ["control-plane", "kctl", "node-agent", "sandbox", "shared"] {
        files.extend(read_files(directory, ".rs"));
    }
    files.retain(|file| !file.origin.contains("/tests"));
    for file in &mut files {
        if let Some(tests) = file.content.find("\nmod tests {") {
            file.content.truncate(tests);
        }
    }
    files
}

pub fn read_string_literals() -> Vec<Text> {
    // The alternatives are a comment, a character, a raw string (group 1) and a string (group 2).
    // The first two are matched only so that a quote in them begins no string.
    let token = Regex::new(r##"(?s)//[^\n]*|'\\?.'|r#"(.*?)"#|"((?:\\.|[^"\\])*)""##).unwrap();
    let mut texts = Vec::new();
    for file in read_product_code() {
        for found in token.captures_iter(&file.content) {
            if let Some(literal) = found.get(1).or(found.get(2))
                && literal.as_str().contains("kctl ")
            {
                texts.push(Text::new(
                    &file.origin,
                    render_literal(literal.as_str()),
                    Kind::Message,
                ));
            }
        }
    }
    texts
}

/// Resolves the escapes and the `{}` of a format string.
fn render_literal(literal: &str) -> String {
    let text = replace(literal, r"\\\n\s*", "")
        .replace("\\n", "\n")
        .replace("\\\"", "\"");
    // Directly after a word, `{}` holds further options, or nothing.
    let text = replace(&text, r"([a-zA-Z}])(\{[^{}]*\})+", "$1");
    replace(&text, r"\{[^{}]*\}", PLACEHOLDER)
}

/// Finds each chain of calls that begins with `SuggestedCommand::new("…")` in the source code, and
/// makes the same calls with placeholders.
pub fn read_built_commands() -> Vec<Text> {
    // A method's name and its argument, which may have one level of parentheses.
    let call = Regex::new(r"\s*\.(\w+)\(((?:[^()]|\([^()]*\))*)\)").unwrap();
    let chain = Regex::new(&format!(
        r#"SuggestedCommand::new\("([^"]+)"\)((?:{call})*)"#
    ))
    .unwrap();

    let mut texts = Vec::new();
    for file in read_product_code() {
        for found in chain.captures_iter(&file.content) {
            let mut command = SuggestedCommand::new(&found[1]);
            for (_, [method, argument]) in call.captures_iter(&found[2]).map(|call| call.extract())
            {
                command = match method {
                    "arg" if argument.starts_with('"') => command.arg(argument.trim_matches('"')),
                    "arg" => command.arg(PLACEHOLDER),
                    "all_nodes" => command.all_nodes(),
                    "node" => command.node(PLACEHOLDER),
                    "group" | "explicit_group" => command.group(PLACEHOLDER),
                    _ => command,
                };
            }
            texts.push(Text::new(&file.origin, command, Kind::Message));
        }
    }
    texts
}

pub fn read_catalogue() -> Vec<Text> {
    codes::all()
        .map(|entry| {
            let content = [entry.means, entry.why, entry.todo].join("\n");
            Text::new(entry.code.as_str(), content, Kind::Message)
        })
        .collect()
}

/// The help texts of `command`, its arguments and all its subcommands.
pub fn read_help(command: &clap::Command) -> Vec<Text> {
    let mut parts = vec![
        command.get_about(),
        command.get_long_about(),
        command.get_after_help(),
        command.get_after_long_help(),
    ];
    for argument in command.get_arguments() {
        parts.extend([argument.get_help(), argument.get_long_help()]);
    }
    parts
        .into_iter()
        .flatten()
        .map(|help| Text::new(command.get_name(), help.to_string(), Kind::Prose))
        .chain(command.get_subcommands().flat_map(read_help))
        .collect()
}

pub fn read_templates() -> Vec<Text> {
    let mut files = read_files("control-plane/templates", ".html");
    for file in &mut files {
        file.content = file.content.replace(['<', '>', '"'], "\n");
    }
    files
}

pub fn read_deployment_files() -> Vec<Text> {
    let mut files = read_files("deploy", "");
    files.retain(|file| !file.origin.ends_with(".test.yml"));
    for file in &mut files {
        // Fill in the `{{ … }}` of templates, and join lines that end with a backslash.
        let text = replace(&file.content, r"\{\{.*?\}\}", PLACEHOLDER);
        let text = replace(&text, r"\s*\\\n\s*", " ");
        // Removes the quotes around a value of YAML or JSON.
        file.content = replace(&text, r#"(?m): "(.*)",?$"#, ": $1");
    }
    files
}

/// The code blocks and code spans of the pages. Generated pages are checked at their sources.
pub fn read_markdown(directory: &str, suffix: &str) -> Vec<Text> {
    let mut pages = read_files(directory, suffix);
    for (name, _) in render_pages() {
        pages.retain(|page| page.origin != format!("docs/reference/{name}"));
    }

    let mut texts = Vec::new();
    for page in pages {
        for (index, part) in page.content.split("```").enumerate() {
            let is_code_block = index % 2 == 1;
            if is_code_block {
                let script = replace(part, r"\s*\\\n\s*", " ");
                for line in script.lines() {
                    let (code, comment) = line.split_once("# ").unwrap_or((line, ""));
                    texts.push(Text::new(&page.origin, code, Kind::Script));
                    texts.push(Text::new(&page.origin, comment, Kind::Prose));
                }
                continue;
            }
            for span in part.split('`').skip(1).step_by(2) {
                let words: Vec<_> = span.split_whitespace().collect();
                texts.push(Text::new(&page.origin, words.join(" "), Kind::Prose));
            }
        }
    }
    texts
}
