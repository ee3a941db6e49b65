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
pub use program::{Access, Context, Form, Kind, Node, NodeId, Program, Variable};
pub use requires::Require;
pub use scan::{Mention, Scan};
pub(crate) use tokens::KEYWORDS;
pub use tokens::{Span, Token, stream_tokens, tokenize};
