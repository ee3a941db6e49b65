//! Reads a rockspec without Lua, if it only assigns constants.
//!
//! It understands variables, strings, whole numbers, booleans, tables, `..`, `==`, `and` and `or`.
//! For anything else it gives up instead of guessing, so its result always equals Lua's.
//!
//! ```text
//! local release = "1.2.0"
//! version = release .. "-1"
//! source = { tag = release == "dev" and "main" or release }
//! ```

use std::collections::BTreeMap;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use super::value::{Key, RockspecGlobals, RockspecValue};
use crate::error::{packing_error, quote_name};
use crate::lua::{KEYWORDS, LuaToken, TokenSpan, tokenize};

/// Bytes of a rockspec. Its tokens take some fifty times as much memory.
const MAX_SOURCE: usize = 128 << 10;
/// Bytes that reading variables may copy. `a = a .. a` doubles a value with every line.
const MAX_COPIED: usize = 1 << 20;
const MAX_DEPTH: usize = 16;

/// Evaluates the rockspec `source`; `name` is its file name, for errors.
///
/// # Errors
/// `ROCKSPEC_UNREAD`, with the first line that needs Lua.
pub(crate) fn read(name: &str, source: &[u8]) -> Result<RockspecGlobals, Fault> {
    let unread =
        |why: String| packing_error(Code::ROCKSPEC_UNREAD, format!("{} {why}", quote_name(name)));
    if source.len() > MAX_SOURCE {
        return Err(unread(format!(
            "has more than {MAX_SOURCE} bytes, too many to read without Lua"
        )));
    }

    let (tokens, spans) = tokenize(source);
    let mut reader = Reader {
        source,
        tokens: &tokens,
        spans: &spans,
        ..Reader::default()
    };
    while reader.at < tokens.len() {
        if reader.read_statement().is_none() {
            let line = spans
                .get(reader.at)
                .or(spans.last())
                .map_or(1, |span| span.line);
            return Err(unread(format!("needs Lua to evaluate line {line}")));
        }
    }

    let globals = reader
        .globals
        .into_iter()
        .map(|(name, value)| (name.to_owned(), value))
        .collect();
    Ok(RockspecGlobals {
        globals,
        // Reading an undefined name has already failed above.
        undefined: Vec::new(),
    })
}

/// A recursive-descent evaluator, with one method for each level of precedence. A method returns
/// `None` for anything that needs Lua.
#[derive(Default)]
struct Reader<'a> {
    source: &'a [u8],
    tokens: &'a [LuaToken<'a>],
    spans: &'a [TokenSpan],
    /// Index of the next token.
    at: usize,
    depth: usize,
    copied_bytes: usize,
    locals: BTreeMap<&'a str, RockspecValue>,
    globals: BTreeMap<&'a str, RockspecValue>,
}

impl<'a> Reader<'a> {
    fn read_statement(&mut self) -> Option<()> {
        let declares_local = self.eat("local");
        let name = self.read_name()?;
        self.expect("=")?;
        let value = self.read_expression()?;
        self.eat(";");

        let scope = if declares_local || self.locals.contains_key(name) {
            &mut self.locals
        } else {
            &mut self.globals
        };
        scope.insert(name, value);
        Some(())
    }

    fn read_expression(&mut self) -> Option<RockspecValue> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return None;
        }

        // There is no `nil` here, so `false` is the only falsy value.
        let mut value = self.read_conjunction()?;
        while self.eat("or") {
            let other = self.read_conjunction()?;
            if value == RockspecValue::Bool(false) {
                value = other;
            }
        }
        self.depth -= 1;
        Some(value)
    }

    fn read_conjunction(&mut self) -> Option<RockspecValue> {
        let mut value = self.read_comparison()?;
        while self.eat("and") {
            let other = self.read_comparison()?;
            if value != RockspecValue::Bool(false) {
                value = other;
            }
        }
        Some(value)
    }

    fn read_comparison(&mut self) -> Option<RockspecValue> {
        let left = self.read_concatenation()?;
        if !self.eat("==") {
            return Some(left);
        }
        // Only strings are compared; any other operand needs Lua.
        let left_text = left.text()?;
        let right = self.read_concatenation()?;
        Some(RockspecValue::Bool(left_text == right.text()?))
    }

    fn read_concatenation(&mut self) -> Option<RockspecValue> {
        let mut value = self.read_operand()?;
        while self.eat("..") {
            let left = coerce_to_text(value)?;
            let right = coerce_to_text(self.read_operand()?)?;
            value = RockspecValue::Text(left + &right);
        }
        Some(value)
    }

    fn read_operand(&mut self) -> Option<RockspecValue> {
        if self.eat("{") {
            return self.read_table();
        }
        if self.eat("(") {
            let value = self.read_expression()?;
            self.expect(")")?;
            return Some(value);
        }

        let token_text = self.token_text(self.at)?;
        let token: &'a LuaToken<'a> = self.tokens.get(self.at)?;
        let value = match token {
            LuaToken::Text(text) if has_only_simple_escapes(token_text) => {
                RockspecValue::Text(text.clone())
            }
            LuaToken::Name("true") => RockspecValue::Bool(true),
            LuaToken::Name("false") => RockspecValue::Bool(false),
            LuaToken::Name(name) => self.copy_variable(name)?,
            _ => parse_whole_number(token_text)?,
        };
        self.at += 1;
        Some(value)
    }

    fn copy_variable(&mut self, name: &str) -> Option<RockspecValue> {
        let value = self.locals.get(name).or_else(|| self.globals.get(name))?;
        self.copied_bytes += size(value);
        if self.copied_bytes > MAX_COPIED {
            return None;
        }
        Some(value.clone())
    }

    /// Reads a table after its `{`.
    fn read_table(&mut self) -> Option<RockspecValue> {
        let mut list = Vec::new();
        let mut fields = BTreeMap::new();
        while !self.eat("}") {
            if self.is_at_key() {
                let key = self.read_key()?;
                self.expect("=")?;
                let value = self.read_expression()?;
                // Lua does not define which of two values for one key counts.
                if fields.get(&key).is_some_and(|first| *first != value) {
                    return None;
                }
                fields.insert(key, value);
            } else {
                list.push(self.read_expression()?);
            }

            let has_separator = self.eat(",") || self.eat(";");
            if !has_separator {
                self.expect("}")?;
                break;
            }
        }

        let list = (1..).map(Key::Index).zip(list);
        let fields = fields
            .into_iter()
            .map(|(key, value)| (Key::Name(key), value));
        Some(RockspecValue::Table(list.chain(fields).collect()))
    }

    /// Whether the next entry of a table begins with a key, as `["a.b"] = 1` and `a = 1` do.
    fn is_at_key(&self) -> bool {
        self.token_text(self.at) == Some(b"[") || self.token_text(self.at + 1) == Some(b"=")
    }

    fn read_key(&mut self) -> Option<String> {
        if !self.eat("[") {
            return self.read_name().map(str::to_owned);
        }
        let key = self.read_expression()?.text()?.to_owned();
        self.expect("]")?;
        Some(key)
    }

    fn read_name(&mut self) -> Option<&'a str> {
        match self.tokens.get(self.at)? {
            LuaToken::Name(name) if !KEYWORDS.contains(name) => {
                self.at += 1;
                Some(name)
            }
            _ => None,
        }
    }

    fn token_text(&self, token: usize) -> Option<&'a [u8]> {
        self.source.get(self.spans.get(token)?.bytes.clone())
    }

    fn eat(&mut self, word: &str) -> bool {
        let is_next = self.token_text(self.at) == Some(word.as_bytes());
        self.at += usize::from(is_next);
        is_next
    }

    fn expect(&mut self, word: &str) -> Option<()> {
        self.eat(word).then_some(())
    }
}

/// Converts an operand of `..`, which Lua allows to be a string or a number.
fn coerce_to_text(value: RockspecValue) -> Option<String> {
    match value {
        RockspecValue::Text(text) => Some(text),
        RockspecValue::Number(number) => Some(number.to_string()),
        _ => None,
    }
}

fn parse_whole_number(literal: &[u8]) -> Option<RockspecValue> {
    let number: u32 = std::str::from_utf8(literal).ok()?.parse().ok()?;
    Some(RockspecValue::Number(number.into()))
}

/// Whether a string literal has only escapes that the tokenizer decodes exactly as Lua does.
fn has_only_simple_escapes(literal: &[u8]) -> bool {
    literal
        .array_windows()
        .all(|[byte, next]| *byte != b'\\' || b"nrt\\\"'".contains(next))
}

/// Roughly the bytes of a copy.
fn size(value: &RockspecValue) -> usize {
    let entry = |(key, value): &(Key, RockspecValue)| match key {
        Key::Name(name) => name.len() + size(value),
        Key::Index(_) => size(value),
    };
    let entries: usize = value.table().unwrap_or_default().iter().map(entry).sum();
    size_of::<(Key, RockspecValue)>() + value.text().map_or(0, str::len) + entries
}
