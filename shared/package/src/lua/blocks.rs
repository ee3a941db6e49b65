//! Tracks the nested blocks of Lua source while it is scanned. They tell whether a `require` always
//! runs, or only in a function, an `if` or a `pcall`.

use super::tokens::Token;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Block {
    Function,
    /// A function that is written as the first argument of `pcall` or `xpcall`.
    Protected,
    If,
    Other,
}

/// The blocks around the current token, outermost first.
#[derive(Debug, Default)]
pub(super) struct Blocks(Vec<Block>);

impl Blocks {
    /// Opens or closes a block if the last of `tokens` is a keyword for that.
    pub fn follow(&mut self, tokens: &[Token<'_>]) {
        match tokens {
            [
                ..,
                Token::Name("pcall" | "xpcall"),
                Token::Sign(b'('),
                Token::Name("function"),
            ] => {
                self.0.push(Block::Protected);
            }
            [.., Token::Name("function")] => self.0.push(Block::Function),
            [.., Token::Name("if")] => self.0.push(Block::If),
            [.., Token::Name("do" | "repeat")] => self.0.push(Block::Other),
            [.., Token::Name("end" | "until")] => drop(self.0.pop()),
            _ => {}
        }
    }

    /// The kind of the innermost function; `None` in the main chunk.
    pub fn function(&self) -> Option<Block> {
        self.0
            .iter()
            .copied()
            .rfind(|block| matches!(block, Block::Function | Block::Protected))
    }

    pub fn is_in_if(&self) -> bool {
        self.0.contains(&Block::If)
    }
}
