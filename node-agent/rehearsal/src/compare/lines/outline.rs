//! Maps each line of a Lua file to its statement and its block, to tell whether changed lines ran.
//!
//! LuaJIT has no code for many lines, such as the constant fields of a table, so they never run.
//! A line with code in the same statement or block then stands for them.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::LazyLock;

use kctl_kong_config::secret::signs::compile;
use regex::Regex;

use super::tokens::{self, CodeToken};
use crate::run::SourceFile;

/// A statement goes on across a line break beside one of these.
const OPERATORS: [&str; 19] = [
    "and", "or", ",", ".", ":", "=", "<", ">", "+", "-", "*", "/", "%", "^", "..", "==", "~=",
    "<=", ">=",
];
const BLOCK_OPENERS: [&str; 5] = ["function", "do", "then", "else", "repeat"];
const BLOCK_CLOSERS: [&str; 4] = ["end", "else", "elseif", "until"];

// These patterns match tokens with spaces between them.
/// The assignment of the plugin's version. Its value is ignored, because every release changes it.
static VERSION: LazyLock<Regex> = LazyLock::new(|| compile(r#"VERSION = (?:"[^"]*"|'[^']*')"#));
/// The head of a phase that no request of a rehearsal runs.
static UNREHEARSED_PHASE: LazyLock<Regex> = LazyLock::new(|| {
    compile(r"^function [^(]+ (?:init_worker|configure|certificate|preread|ws_[a-z_]+) \(")
});
/// A condition with nothing but fields of the configuration and constants.
static CONFIGURED_CONDITION: LazyLock<Regex> = LazyLock::new(|| {
    compile(
        r#"(?x) ^(?:else)?if \x20 (?:(?: conf(?:ig)? (?:\x20\.\x20[A-Za-z0-9_]+)+ | "[^"]*" | '[^']*'
        | [0-9.]+ | not | and | or | nil | true | false | [=~<>]= | [<>()\#] ) \x20)+ then$"#,
    )
});

/// A Lua file as its lines that have tokens.
pub(super) struct Outline {
    lines: Vec<Line>,
}

struct Line {
    /// Its tokens with spaces between them, without the plugin's version number.
    text: String,
    number: u32,
    /// The line number that LuaJIT reports when this line runs; `None` if it has no code. It may
    /// exceed `number`, because lines that are joined by a multi-line string count as one.
    traced_number: Option<u32>,
    begins_with_closer: bool,
    /// The scope before the line's first token.
    start: Scope,
    /// The scope after its last token.
    end: Scope,
}

/// Blocks and statements are identified by the line on which they begin. The file is block 0.
#[derive(Clone, Copy, Default)]
struct Scope {
    block: u32,
    statement: u32,
    open_brackets: u32,
}

impl Scope {
    /// Moves past `token`. `outer` is the stack of the enclosing blocks.
    fn advance(&mut self, token: &CodeToken<'_>, outer: &mut Vec<Self>) {
        if BLOCK_CLOSERS.contains(&token.text) {
            *self = outer.pop().unwrap_or_default();
        }
        if BLOCK_OPENERS.contains(&token.text) {
            outer.push(*self);
            self.block = token.line;
            self.open_brackets = 0;
        }
        match token.text {
            "(" | "{" | "[" => self.open_brackets += 1,
            ")" | "}" | "]" => self.open_brackets = self.open_brackets.saturating_sub(1),
            _ => {}
        }
    }
}

impl Outline {
    pub fn of(file: &SourceFile) -> Self {
        let source = file.text.replace("\r\n", "\n");
        let mut lines = Vec::new();
        let mut scope = Scope::default();
        let mut outer = Vec::new();
        let mut follows_operator = false;
        // Each chunk is one line. A string that spans lines keeps them together.
        for tokens in tokens::split(&source).chunk_by(|one, next| one.last_line == next.line) {
            let first = &tokens[0];
            let last = &tokens[tokens.len() - 1];
            if scope.open_brackets == 0 && !follows_operator && !OPERATORS.contains(&first.text) {
                scope.statement = first.line;
            }
            let start = scope;
            for token in tokens {
                scope.advance(token, &mut outer);
            }
            follows_operator = OPERATORS.contains(&last.text);
            let text = Vec::from_iter(tokens.iter().map(|token| token.text)).join(" ");
            lines.push(Line {
                text: VERSION.replace(&text, "VERSION").into_owned(),
                number: first.line,
                traced_number: file
                    .code_lines
                    .range(first.line..=last.last_line)
                    .next()
                    .copied(),
                begins_with_closer: BLOCK_CLOSERS.contains(&first.text),
                start,
                end: scope,
            });
        }
        Self { lines }
    }

    pub fn list_texts(&self) -> Vec<&str> {
        self.lines.iter().map(|line| line.text.as_str()).collect()
    }

    /// The numbers of the lines that run when the given lines do. `positions` are not line numbers,
    /// but indices into [`Self::list_texts`].
    pub fn find_code(&self, positions: Range<usize>) -> BTreeSet<u32> {
        positions
            .filter_map(|index| self.find_code_for_line(index))
            .collect()
    }

    /// Whether no test request can reach line `number`: it is in a phase that requests do not run,
    /// or behind a condition that only another configuration meets. `ran` has the lines that ran.
    pub fn is_beyond_requests(&self, number: u32, ran: &BTreeSet<u32>) -> bool {
        let find_line = |number: u32| self.lines.iter().rfind(|line| line.number <= number);
        let mut line = find_line(number);
        // Walk outwards through the blocks around the line. `head` is the line that opens one.
        while let Some(inner) = line.filter(|line| line.start.block > 0) {
            let Some(head) = find_line(inner.start.block) else {
                break;
            };
            let has_run = inner.traced_number.is_some_and(|code| ran.contains(&code));
            if UNREHEARSED_PHASE.is_match(&head.text)
                || (!has_run && CONFIGURED_CONDITION.is_match(&head.text))
            {
                return true;
            }
            // The head lies in the next outer block. It must be an earlier line, so the loop ends.
            line = (head.number < inner.number).then_some(head);
        }
        false
    }

    /// The line of code that shows whether the line at `index` ran: the line itself, or else one of
    /// its statement, or else one of its block.
    fn find_code_for_line(&self, index: usize) -> Option<u32> {
        let line = &self.lines[index];
        let code_in_statement = line
            .traced_number
            .or_else(|| self.find_in_statement(line.start.statement));
        // An outer block begins on an earlier line, so it has a lower number.
        let leaves_block = line.begins_with_closer && line.end.block < line.start.block;
        // A line such as a lone `end` needs no test, so no other line of a block stands for it.
        if code_in_statement.is_some() || leaves_block {
            return code_in_statement;
        }
        // Use the block in which the line ends. For `else` or a function's head, that is a new one.
        self.find_in_block(line.end.block, index)
    }

    fn find_in_statement(&self, statement: u32) -> Option<u32> {
        let mut lines = self
            .lines
            .iter()
            .filter(|line| line.start.statement == statement);
        lines.find_map(|line| line.traced_number)
    }

    /// Finds the block's next line of code from `index`, or else its last. Skips inner blocks,
    /// because they may never run.
    fn find_in_block(&self, block: u32, index: usize) -> Option<u32> {
        let (before, after) = self.lines.split_at(index.min(self.lines.len()));
        after
            .iter()
            .chain(before.iter().rev())
            .filter(|line| line.start.block == block && !line.begins_with_closer)
            .find_map(|line| line.traced_number)
    }
}
