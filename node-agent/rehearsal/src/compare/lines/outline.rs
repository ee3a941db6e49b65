//! Knows the statement and the block of each line of a Lua file.
//!
//! LuaJIT has no code for many lines, such as the constant fields of a table. A change in such a
//! line counts for a line that can run.

use super::tokens::{self, Token};
use crate::run::SourceFile;

/// A statement goes on across a line break beside one of these.
const OPERATORS: [&str; 19] = [
    "and", "or", ",", ".", ":", "=", "<", ">", "+", "-", "*", "/", "%", "^", "..", "==", "~=",
    "<=", ">=",
];
const BLOCK_OPENERS: [&str; 5] = ["function", "do", "then", "else", "repeat"];
const BLOCK_CLOSERS: [&str; 4] = ["end", "else", "elseif", "until"];

/// The lines that have tokens.
pub(super) struct Outline(Vec<Line>);

struct Line {
    text: String,
    /// Its number, if it can run.
    code: Option<u32>,
    begins_with_closer: bool,
    start: Scope,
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
    fn advance(&mut self, token: &Token<'_>, outer: &mut Vec<Self>) {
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
            lines.push(Line {
                text: Vec::from_iter(tokens.iter().map(|token| token.text)).join(" "),
                code: file
                    .code_lines
                    .range(first.line..=last.last_line)
                    .next()
                    .copied(),
                begins_with_closer: BLOCK_CLOSERS.contains(&first.text),
                start,
                end: scope,
            });
        }
        Self(lines)
    }

    pub fn list_texts(&self) -> Vec<&str> {
        self.0.iter().map(|line| line.text.as_str()).collect()
    }

    /// The number of the line of code that stands for the line at `index`.
    pub fn find_code_for_line(&self, index: usize) -> Option<u32> {
        let line = &self.0[index];
        let code = line
            .code
            .or_else(|| self.find_in_statement(line.start.statement));
        let only_closes_block = line.begins_with_closer && line.end.block < line.start.block;
        if code.is_some() || only_closes_block {
            return code;
        }
        // Such as `else`, or the head of a function.
        self.find_in_block(line.end.block, index)
    }

    /// The number of the line of code that stands for deleted lines before `index`.
    pub fn find_code_for_deletion(&self, index: usize) -> Option<u32> {
        let Some(next) = self.0.get(index) else {
            return self.find_in_block(0, index);
        };
        if next.start.open_brackets > 0 {
            return self.find_code_for_line(index);
        }
        self.find_in_block(next.start.block, index)
    }

    fn find_in_statement(&self, statement: u32) -> Option<u32> {
        let mut lines = self
            .0
            .iter()
            .filter(|line| line.start.statement == statement);
        lines.find_map(|line| line.code)
    }

    /// Finds the block's next line of code from `index`, or else its last. Inner blocks may never run.
    fn find_in_block(&self, block: u32, index: usize) -> Option<u32> {
        let (before, after) = self.0.split_at(index.min(self.0.len()));
        after
            .iter()
            .chain(before.iter().rev())
            .filter(|line| line.start.block == block && !line.begins_with_closer)
            .find_map(|line| line.code)
    }
}
