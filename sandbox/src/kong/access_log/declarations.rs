//! Finds `log_format` and the proxy's `access_log` in nginx.conf and the files that it includes.
//!
//! ```text
//! log_format brief '$request $status';
//! server {
//!     server_name kong;    # This name identifies the proxy.
//!     access_log logs/access.log brief buffer=64k;
//! }
//! ```
//!
//! kctl's node agent parses the same files. The two parsers share no code, so that a bug in the
//! agent's parser makes tests fail.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// Ends a cycle of includes.
const MAX_INCLUDE_DEPTH: usize = 8;

#[derive(Default)]
pub struct Declarations {
    /// By name, the other arguments of each `log_format`.
    pub formats: BTreeMap<String, Vec<String>>,
    /// The arguments of each `access_log` of the server `kong`, if that exists.
    pub proxy_logs: Option<Vec<Vec<String>>>,
    /// The blocks around the statement that is being read, the innermost last.
    open_blocks: Vec<Block>,
}

#[derive(Default)]
struct Block {
    is_proxy: bool,
    logs: Vec<Vec<String>>,
}

impl Declarations {
    pub fn read(prefix: &Path) -> Self {
        let mut declared = Self::default();
        declared.read_file(prefix, "nginx.conf", 0);
        declared
    }

    fn read_file(&mut self, prefix: &Path, name: &str, depth: usize) {
        let text = fs::read_to_string(prefix.join(name)).unwrap_or_default();
        let mut chars = text.chars();
        while let Some((words, end)) = read_statement(&mut chars) {
            match (end, words.as_slice()) {
                ('{', _) => self.open_blocks.push(Block::default()),
                ('}', _) => {
                    if let Some(block) = self.open_blocks.pop().filter(|block| block.is_proxy) {
                        self.proxy_logs = Some(block.logs);
                    }
                }
                (_, [directive, file]) if directive == "include" && depth < MAX_INCLUDE_DEPTH => {
                    self.read_file(prefix, file, depth + 1);
                }
                (_, [directive, arguments @ ..]) => self.record(directive, arguments),
                (_, []) => {}
            }
        }
    }

    fn record(&mut self, directive: &str, arguments: &[String]) {
        match (directive, arguments, self.open_blocks.last_mut()) {
            ("log_format", [name, format @ ..], _) => {
                self.formats.insert(name.clone(), format.to_vec());
            }
            ("server_name", [name], Some(block)) => block.is_proxy |= name == "kong",
            ("access_log", _, Some(block)) => block.logs.push(arguments.to_vec()),
            _ => {}
        }
    }
}

/// Reads words up to `;`, `{` or `}`. Returns them without their quotes, and that character.
fn read_statement(chars: &mut impl Iterator<Item = char>) -> Option<(Vec<String>, char)> {
    let mut words = Vec::new();
    let mut word = String::new();
    loop {
        match chars.next()? {
            '#' if word.is_empty() => skip_comment(chars),
            quote @ ('\'' | '"') if word.is_empty() => words.push(read_quoted(chars, quote)?),
            end if end.is_whitespace() || ";{}".contains(end) => {
                if !word.is_empty() {
                    words.push(std::mem::take(&mut word));
                }
                if !end.is_whitespace() {
                    return Some((words, end));
                }
            }
            other => word.push(other),
        }
    }
}

fn skip_comment(chars: &mut impl Iterator<Item = char>) {
    while chars.next().is_some_and(|c| c != '\n') {}
}

fn read_quoted(chars: &mut impl Iterator<Item = char>, quote: char) -> Option<String> {
    let mut text = String::new();
    loop {
        match chars.next()? {
            '\\' => match chars.next()? {
                't' => text.push('\t'),
                escaped => text.push(escaped),
            },
            end if end == quote => return Some(text),
            other => text.push(other),
        }
    }
}
