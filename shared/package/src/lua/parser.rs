//! Parses a file of Lua into a [`Program`], by recursive descent.
//!
//! The parser accepts any bytes, because a plugin with a syntax error must still be packed before
//! the linter can report the error. It goes on after a missing token, and skips a token that fits
//! nowhere. The control plane parses untrusted uploads with it, so its recursion is limited.

mod expressions;
mod statements;
mod variables;

use super::program::{Form, NameUse, NodeId, Program, SyntaxContext, SyntaxKind, SyntaxNode};
use super::tokens::{KEYWORDS, LuaToken, TokenSpan, tokenize};
use variables::Variables;

/// Limit for nested blocks and expressions. LuaJIT has the same.
const MAX_DEPTH: usize = 200;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
/// What [`Parser::peek`] returns outside the file.
const END_OF_FILE: &str = "";

/// How well the parser has understood a file. It does not notice every mistake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Syntax {
    Understood,
    /// It has missed or skipped a token, so scopes may be wrong.
    Guessed,
}

/// Appends the nodes of a file to the program.
pub fn add_file<'a>(program: &mut Program<'a>, file: &'a str, source: &'a [u8]) -> Syntax {
    let code = source.trim_prefix(BYTE_ORDER_MARK);
    let (tokens, mut spans) = tokenize(code);
    let mark_length = source.len() - code.len();
    for span in &mut spans {
        span.bytes = span.bytes.start + mark_length..span.bytes.end + mark_length;
    }

    // The grammar compares only ASCII texts, so a placeholder will do for a token that is not
    // UTF-8.
    let texts = spans
        .iter()
        .map(|span| str::from_utf8(&source[span.bytes.clone()]).unwrap_or("?"))
        .collect();
    let mut parser = Parser {
        program,
        file,
        tokens,
        spans,
        texts,
        at: 0,
        depth: 0,
        context: SyntaxContext::default(),
        variables: Variables::default(),
        syntax: Syntax::Understood,
    };
    parser.read_file();
    parser.syntax
}

struct Parser<'a, 'p> {
    program: &'p mut Program<'a>,
    file: &'a str,
    tokens: Vec<LuaToken<'a>>,
    spans: Vec<TokenSpan>,
    /// Each token as in the source, so a string has its quotes.
    texts: Vec<&'a str>,
    /// The index of the next token.
    at: usize,
    /// The number of open blocks and expressions.
    depth: usize,
    /// Where the next node is: in which function, and whether in an `if` or a table.
    context: SyntaxContext,
    variables: Variables<'a>,
    syntax: Syntax,
}

/// Reading tokens.
impl<'a> Parser<'a, '_> {
    /// The text of the next token for the offset 0, and of the previous one for -1.
    fn peek(&self, offset: isize) -> &'a str {
        let index = self.at.wrapping_add_signed(offset);
        self.texts.get(index).copied().unwrap_or(END_OF_FILE)
    }

    fn peek_token(&self) -> Option<&LuaToken<'a>> {
        self.tokens.get(self.at)
    }

    fn is_at_name(&self) -> bool {
        matches!(self.peek_token(), Some(LuaToken::Name(name)) if !KEYWORDS.contains(name))
    }

    fn advance(&mut self) -> &'a str {
        self.at += 1;
        self.peek(-1)
    }

    /// Reads the next token if it has this text.
    fn accept(&mut self, text: &str) -> bool {
        let is_next = self.peek(0) == text;
        if is_next {
            self.at += 1;
        }
        is_next
    }

    fn expect(&mut self, text: &str) {
        if !self.accept(text) {
            self.syntax = Syntax::Guessed;
        }
    }

    fn skip_unexpected_token(&mut self) {
        self.syntax = Syntax::Guessed;
        self.advance();
    }

    /// A missing name is empty.
    fn read_name(&mut self) -> &'a str {
        if self.is_at_name() {
            return self.advance();
        }
        self.syntax = Syntax::Guessed;
        ""
    }

    /// Reads one or more items with `separator` between them.
    fn read_list<T>(&mut self, separator: &str, read_item: fn(&mut Self) -> T) -> Vec<T> {
        let mut items = vec![read_item(self)];
        while self.accept(separator) {
            items.push(read_item(self));
        }
        items
    }

    /// Calls `read` one level deeper. At the limit, it reads nothing.
    fn descend<T>(&mut self, read: fn(&mut Self) -> T) -> Option<T> {
        if self.depth == MAX_DEPTH {
            self.syntax = Syntax::Guessed;
            return None;
        }
        self.depth += 1;
        let result = read(self);
        self.depth -= 1;
        Some(result)
    }
}

/// Adding nodes.
impl<'a> Parser<'a, '_> {
    /// Adds a node at the token that was read last.
    fn add(&mut self, kind: SyntaxKind<'a>) -> NodeId {
        self.add_from(self.at.saturating_sub(1), kind)
    }

    /// Adds a node that reaches from the token `start` to the one that was read last.
    fn add_from(&mut self, start: usize, kind: SyntaxKind<'a>) -> NodeId {
        let TokenSpan { line, bytes } = self.span_from(start);
        self.program.nodes.push(SyntaxNode {
            kind,
            file: self.file,
            line,
            bytes,
            context: self.context,
        });
        self.program.nodes.len() - 1
    }

    fn span_from(&self, start: usize) -> TokenSpan {
        match (
            self.spans.get(start),
            self.spans.get(self.at.saturating_sub(1)),
        ) {
            (Some(first), Some(last)) => TokenSpan {
                line: last.line,
                bytes: first.bytes.start..last.bytes.end,
            },
            // The file has no token there, because it is empty or ends too early.
            _ => TokenSpan {
                line: 1,
                bytes: 0..0,
            },
        }
    }

    /// Declares a local variable. Its `outer` is the previous one that is still in scope, so that
    /// the linter can list all visible variables.
    fn declare(&mut self, name: &'a str) -> NodeId {
        let outer = self.variables.last_local();
        let local = self.add(SyntaxKind::Local { name, outer });
        self.variables.declare(name, local);
        local
    }

    /// Adds the node of `target = value`. `form` tells how the source writes it.
    fn assign(&mut self, target: NodeId, value: NodeId, form: Form) {
        // The target was parsed as a read, before it turned out to be assigned to.
        if let SyntaxKind::Global { access, .. } | SyntaxKind::Member { access, .. } =
            &mut self.program.nodes[target].kind
        {
            *access = NameUse::Write;
        }
        let assignment = self.add(SyntaxKind::Assignment {
            target,
            value,
            form,
        });
        if let Some(variable) = self.program.variable(target) {
            self.variables.assign(variable, assignment);
        }
    }

    /// Calls `read`, and ends the scope of the variables that it declares.
    fn read_in_scope<T>(&mut self, read: impl FnOnce(&mut Self) -> T) -> T {
        let outer = self.variables.last_local();
        let result = read(self);
        self.variables.forget_locals_after(outer);
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(source: &str) -> (Program<'_>, Syntax) {
        let mut program = Program::default();
        let syntax = add_file(&mut program, "a.lua", source.as_bytes());
        (program, syntax)
    }

    #[test]
    fn arguments_know_their_bytes() {
        let expected = [
            "('%s'):format(a)",
            "a.b[1] .. 'c'",
            "{ 1 }",
            "-a + .5",
            "a and b or c",
        ];
        let source = format!("\u{feff}f({})", expected.join(", "));
        let (program, _) = parse(&source);
        let SyntaxKind::Call { arguments, .. } = &program.nodes.last().unwrap().kind else {
            panic!("{program:?}");
        };
        let texts = arguments
            .iter()
            .map(|argument| &source[program.nodes[*argument].bytes.clone()]);
        assert_eq!(Vec::from_iter(texts), expected);
    }

    #[test]
    fn endless_nesting_does_not_overflow_the_stack() {
        for opening in [
            "(",
            "{",
            "a[",
            "f(",
            "f{",
            "- ",
            "a .. ",
            "do ",
            "if a then ",
            "function f() ",
        ] {
            let source = format!("a = {}", opening.repeat(20_000));
            assert_eq!(parse(&source).1, Syntax::Guessed, "{opening}");
        }
    }

    #[test]
    fn any_three_tokens_are_parsed_to_their_end() {
        let others = "a pairs goto 'x' 1 ( ) { } [ ] , ; : . .. ... = == - @".split(' ');
        let words = Vec::from_iter(others.chain(KEYWORDS));
        for first in &words {
            for second in &words {
                for third in &words {
                    parse(&format!("{first} {second} {third}"));
                }
            }
        }
    }
}
