//! Reads Lua without running it.
//!
//! [`add_file`] parses a file into a [`Program`], and resolves its variables by Lua's rules of
//! scope. [`Scan`] takes from that what packing needs. The linter and `--as` read a `Program` too.

mod constants;
mod data;
mod parser;
mod program;
mod requires;
mod scan;
mod tokens;

pub use data::visit_strings;
pub use parser::{Syntax, add_file};
pub use program::{
    Form, NameUse, NodeId, Program, SyntaxContext, SyntaxKind, SyntaxNode, Variable,
};
pub use requires::Require;
pub use scan::{GlobalRead, Scan};
pub(crate) use tokens::KEYWORDS;
pub use tokens::{LuaToken, TokenSpan, stream_tokens, tokenize};
