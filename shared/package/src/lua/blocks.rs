//! Tracks the nested blocks of Lua source while it is scanned. They tell whether a `require` always
//! runs, or only in a function, an `if` or a `pcall`.

use std::collections::BTreeSet;

use super::tokens::Token;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Block {
    Function,
    /// A function that is the first argument of `pcall` or `xpcall`.
    Protected,
    If,
    Other,
}

/// The blocks around the current token, outermost first.
#[derive(Debug, Default)]
pub(super) struct Blocks {
    open: Vec<Block>,
    /// The indexes of the `function` keywords that open a [`Block::Protected`].
    protected: BTreeSet<usize>,
}

impl Blocks {
    pub fn new(protected: BTreeSet<usize>) -> Self {
        Self {
            open: Vec::new(),
            protected,
        }
    }

    /// Opens or closes a block if the last of `tokens` is a keyword for that.
    pub fn follow(&mut self, tokens: &[Token<'_>]) {
        match tokens {
            [.., Token::Name("function")] if self.protected.contains(&(tokens.len() - 1)) => {
                self.open.push(Block::Protected);
            }
            [.., Token::Name("function")] => self.open.push(Block::Function),
            [.., Token::Name("if")] => self.open.push(Block::If),
            [.., Token::Name("do" | "repeat")] => self.open.push(Block::Other),
            [.., Token::Name("end" | "until")] => drop(self.open.pop()),
            _ => {}
        }
    }

    /// The kind of the innermost function; `None` in the main chunk.
    pub fn function(&self) -> Option<Block> {
        self.open
            .iter()
            .copied()
            .rfind(|block| matches!(block, Block::Function | Block::Protected))
    }

    pub fn is_in_if(&self) -> bool {
        self.open.contains(&Block::If)
    }
}
