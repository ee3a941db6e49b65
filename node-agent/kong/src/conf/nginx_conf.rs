//! Reads nginx's configuration syntax, as far as kctl needs it to compare two files and to edit
//! single directives.
#![deny(clippy::disallowed_methods)]

pub mod includes;

use std::ops::Range;

/// Each directive has a copy of its context, so that is cut to these limits. Real files nest a few
/// blocks with short names.
const MAX_CONTEXT_DEPTH: usize = 16;
const MAX_BLOCK_NAME_CHARS: usize = 64;

/// A simple directive, or the head of a block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Directive {
    /// Names of the blocks around it, outermost first.
    pub context: Vec<String>,
    pub name: String,
    /// Without quotation marks. The code of a `…_by_lua_block` is its last argument.
    pub args: Vec<String>,
    /// Its bytes in the text, with the final `;` or `{`.
    pub span: Range<usize>,
}

impl Directive {
    /// The first argument; empty without one.
    pub fn first(&self) -> &str {
        self.args.first().map_or("", String::as_str)
    }

    pub fn is_in(&self, block: &str) -> bool {
        self.context.iter().any(|name| name == block)
    }
}

/// Resolves the backslashes in an argument, as nginx does.
pub fn unescape(argument: &str) -> String {
    let mut text = String::new();
    let mut chars = argument.chars();
    while let Some(next) = chars.next() {
        if next != '\\' {
            text.push(next);
            continue;
        }
        match chars.next() {
            Some('t') => text.push('\t'),
            Some('r') => text.push('\r'),
            Some('n') => text.push('\n'),
            Some(quoted @ ('"' | '\'' | '\\')) => text.push(quoted),
            // Any other backslash stays.
            Some(other) => text.extend(['\\', other]),
            None => text.push('\\'),
        }
    }
    text
}

/// The directives of `text` in order. Syntax errors are left for nginx to report.
///
/// `http { gzip on; }` has two: `http`, and `gzip` with the argument `on` and the context `http`.
pub fn parse(text: &str) -> Vec<Directive> {
    let mut parser = Parser::default();
    while let Some(&byte) = text.as_bytes().get(parser.position) {
        let rest = &text[parser.position..];
        match byte {
            b'#' => parser.position += length_through(rest, "\n"),
            b'}' => parser.close_block(),
            // Skip a terminator that has no directive before it.
            b';' | b'{' if parser.words.is_empty() => parser.position += 1,
            b';' => parser.end_directive(";"),
            b'{' if parser.name().ends_with("_by_lua_block") => parser.take_lua_block(rest),
            b'{' => parser.open_block(),
            _ if byte.is_ascii_whitespace() => parser.position += 1,
            _ => parser.take_word(rest),
        }
    }
    parser.directives
}

#[derive(Default)]
struct Parser {
    /// The offset of the next byte to read.
    position: usize,
    directives: Vec<Directive>,
    /// Names of the open blocks, outermost first.
    context: Vec<String>,
    /// The name and the arguments of the unfinished directive.
    words: Vec<String>,
    directive_start: usize,
}

impl Parser {
    /// The name of the unfinished directive.
    fn name(&self) -> &str {
        self.words.first().map_or("", String::as_str)
    }

    fn take_word(&mut self, rest: &str) {
        if self.words.is_empty() {
            self.directive_start = self.position;
        }
        let (word, length) = read_word(rest);
        self.words.push(word.to_owned());
        self.position += length;
    }

    fn take_lua_block(&mut self, rest: &str) {
        let block = &rest[..lua_block_length(rest)];
        // Collapse white space, so that indentation is no difference between files.
        let code: Vec<_> = block.split_whitespace().collect();
        self.words.push(code.join(" "));
        self.end_directive(block);
    }

    fn open_block(&mut self) {
        let name = self.name().chars().take(MAX_BLOCK_NAME_CHARS).collect();
        self.end_directive("{");
        self.context.push(name);
    }

    fn close_block(&mut self) {
        self.context.pop();
        self.position += 1;
    }

    /// Consumes `terminator`, and makes a directive of the words before it.
    fn end_directive(&mut self, terminator: &str) {
        self.position += terminator.len();
        let name = self.words.remove(0);
        self.directives.push(Directive {
            context: self
                .context
                .iter()
                .take(MAX_CONTEXT_DEPTH)
                .cloned()
                .collect(),
            name,
            args: std::mem::take(&mut self.words),
            span: self.directive_start..self.position,
        });
    }
}

/// The word that `text` begins with, without quotation marks, and its length with them.
fn read_word(text: &str) -> (&str, usize) {
    if text.starts_with(['"', '\'']) {
        let word = &text[..string_length(text)];
        let (quote, inner) = word.split_at(1);
        (inner.strip_suffix(quote).unwrap_or(word), word.len())
    } else {
        let length = bare_word_length(text);
        (&text[..length], length)
    }
}

/// Length of `text` up to and including `end`, or of all of it.
fn length_through(text: &str, end: &str) -> usize {
    text.find(end).map_or(text.len(), |at| at + end.len())
}

/// Length of the string that `text` begins with.
fn string_length(text: &str) -> usize {
    let mut bytes = text.bytes().enumerate();
    let quote = bytes.next().map(|(_, quote)| quote);
    while let Some((at, byte)) = bytes.next() {
        if byte == b'\\' {
            bytes.next();
        } else if Some(byte) == quote {
            return at + 1;
        }
    }
    text.len()
}

/// Length of the word that `text` begins with. The brace of `${name}` opens no block.
fn bare_word_length(text: &str) -> usize {
    let bytes = text.as_bytes();
    (1..bytes.len())
        .find(|&at| ends_word(bytes[at - 1], bytes[at]))
        .unwrap_or(bytes.len())
}

fn ends_word(previous: u8, byte: u8) -> bool {
    match (previous, byte) {
        (b'\\', _) | (b'$', b'{') => false,
        _ => byte.is_ascii_whitespace() || matches!(byte, b';' | b'{'),
    }
}

/// Length of the `{ … }` that `text` begins with. Braces in Lua's strings and comments do not
/// count.
fn lua_block_length(text: &str) -> usize {
    let mut at = 0;
    let mut depth = 0;
    while let Some(next) = text[at..].chars().next() {
        let rest = &text[at..];
        match next {
            '{' => depth += 1,
            '}' => depth -= 1,
            _ => {}
        }
        at += lua_string_or_comment_length(rest).unwrap_or(next.len_utf8());
        if depth == 0 {
            break;
        }
    }
    at
}

/// Length of the Lua string or comment that `text` begins with, if it begins with one.
fn lua_string_or_comment_length(text: &str) -> Option<usize> {
    if let Some(comment) = text.strip_prefix("--") {
        let length = long_bracket_length(comment).unwrap_or_else(|| length_through(comment, "\n"));
        return Some("--".len() + length);
    }
    if text.starts_with(['"', '\'']) {
        return Some(string_length(text));
    }
    long_bracket_length(text)
}

/// Length of the `[==[ … ]==]` that `text` begins with.
fn long_bracket_length(text: &str) -> Option<usize> {
    let inner = text.strip_prefix('[')?;
    let level = inner.bytes().take_while(|byte| *byte == b'=').count();
    inner[level..]
        .starts_with('[')
        .then(|| length_through(text, &format!("]{}]", &inner[..level])))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn strings_comments_and_lua_hide_their_braces() {
        let text = "http { # listen 1;\n server { set $a ${b}c; return 200 'a;}';\n\
            content_by_lua_block { local n = #t -- it's }\n x = { [=[}]=], \"}\" } }\n listen 2; \
            } }\npid p;";
        let directives = parse(text);
        let depths_and_names: Vec<_> = directives
            .iter()
            .map(|directive| (directive.context.len(), directive.name.as_str()))
            .collect();
        assert_eq!(
            depths_and_names,
            [
                (0, "http"),
                (1, "server"),
                (2, "set"),
                (2, "return"),
                (2, "content_by_lua_block"),
                (2, "listen"),
                (0, "pid")
            ]
        );
        assert_eq!(directives[3].args, ["200", "a;}"]);
        assert_eq!(&text[directives[5].span.clone()], "listen 2;");
    }

    proptest! {
        #[test]
        fn spans_are_in_order_in_any_text(text in r#"(a_by_lua_block|[-aé$ \n#;{}\[\]='"\\]){0,40}"#) {
            let mut end = 0;
            for Directive { span, .. } in parse(&text) {
                prop_assert!(end <= span.start);
                prop_assert!(text.get(span.clone()).is_some());
                end = span.end;
            }
        }
    }
}
