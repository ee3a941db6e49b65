//! Reads a rockspec without Lua, if it only assigns constants.
//!
//! It understands variables, strings, whole numbers, booleans, tables, `..`, `==`, `and` and `or`.
//! For anything else it gives up instead of guessing, so its result always equals Lua's.

use std::collections::BTreeMap;

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;

use super::value::{Key, RockspecGlobals, Value};
use crate::error::{packing_error, quote_name};
use crate::lua::{KEYWORDS, Span, Token, tokenize};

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
    tokens: &'a [Token<'a>],
    spans: &'a [Span],
    /// Index of the next token.
    at: usize,
    depth: usize,
    copied_bytes: usize,
    locals: BTreeMap<&'a str, Value>,
    globals: BTreeMap<&'a str, Value>,
}

impl<'a> Reader<'a> {
    fn read_statement(&mut self) -> Option<()> {
        let is_local = self.eat("local");
        let name = self.read_name()?;
        self.expect("=")?;
        let value = self.read_expression()?;
        self.eat(";");

        let is_local = is_local || self.locals.contains_key(name);
        let scope = if is_local {
            &mut self.locals
        } else {
            &mut self.globals
        };
        scope.insert(name, value);
        Some(())
    }

    fn read_expression(&mut self) -> Option<Value> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return None;
        }

        // There is no `nil` here, so `false` is the only falsy value.
        let mut value = self.read_conjunction()?;
        while self.eat("or") {
            let other = self.read_conjunction()?;
            if value == Value::Bool(false) {
                value = other;
            }
        }
        self.depth -= 1;
        Some(value)
    }

    fn read_conjunction(&mut self) -> Option<Value> {
        let mut value = self.read_comparison()?;
        while self.eat("and") {
            let other = self.read_comparison()?;
            if value != Value::Bool(false) {
                value = other;
            }
        }
        Some(value)
    }

    fn read_comparison(&mut self) -> Option<Value> {
        let left = self.read_concatenation()?;
        if !self.eat("==") {
            return Some(left);
        }
        // Only strings are compared; any other operand needs Lua.
        Some(Value::Bool(
            left.text()? == self.read_concatenation()?.text()?,
        ))
    }

    fn read_concatenation(&mut self) -> Option<Value> {
        let text = |value| match value {
            Value::Text(text) => Some(text),
            Value::Number(number) => Some(number.to_string()),
            _ => None,
        };
        let mut value = self.read_operand()?;
        while self.eat("..") {
            value = Value::Text(text(value)? + &text(self.read_operand()?)?);
        }
        Some(value)
    }

    fn read_operand(&mut self) -> Option<Value> {
        if self.eat("{") {
            return self.read_table();
        }
        if self.eat("(") {
            let value = self.read_expression()?;
            return self.expect(")").map(|()| value);
        }

        let token_text = self.token_text(self.at)?;
        let value = match self.tokens.get(self.at)? {
            Token::Text(text) if has_only_simple_escapes(token_text) => Value::Text(text.clone()),
            Token::Name("true") => Value::Bool(true),
            Token::Name("false") => Value::Bool(false),
            Token::Name(name) => {
                let value = self.locals.get(name).or_else(|| self.globals.get(name))?;
                self.copied_bytes += size(value);
                if self.copied_bytes > MAX_COPIED {
                    return None;
                }
                value.clone()
            }
            _ => {
                let number: u32 = std::str::from_utf8(token_text).ok()?.parse().ok()?;
                Value::Number(number.into())
            }
        };
        self.at += 1;
        Some(value)
    }

    fn read_table(&mut self) -> Option<Value> {
        let mut list = Vec::new();
        let mut fields = BTreeMap::new();
        while !self.eat("}") {
            let key = if self.eat("[") {
                let key = self.read_expression()?.text()?.to_owned();
                self.expect("]")?;
                Some(key)
            } else if self.token_text(self.at + 1) == Some(b"=") {
                Some(self.read_name()?.to_owned())
            } else {
                None
            };

            if let Some(key) = key {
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

            if !self.eat(",") && !self.eat(";") {
                self.expect("}")?;
                break;
            }
        }

        let list = (1..).map(Key::Index).zip(list);
        let fields = fields
            .into_iter()
            .map(|(key, value)| (Key::Name(key), value));
        Some(Value::Table(list.chain(fields).collect()))
    }

    fn read_name(&mut self) -> Option<&'a str> {
        match self.tokens.get(self.at)? {
            Token::Name(name) if !KEYWORDS.contains(name) => {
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

/// Whether a string literal has only escapes that the tokenizer decodes exactly as Lua does.
fn has_only_simple_escapes(literal: &[u8]) -> bool {
    literal
        .windows(2)
        .all(|pair| pair[0] != b'\\' || b"nrt\\\"'".contains(&pair[1]))
}

/// Roughly the bytes of a copy.
fn size(value: &Value) -> usize {
    let entry = |(key, value): &(Key, Value)| match key {
        Key::Name(name) => name.len() + size(value),
        Key::Index(_) => size(value),
    };
    let entries: usize = value.table().unwrap_or_default().iter().map(entry).sum();
    size_of::<(Key, Value)>() + value.text().map_or(0, str::len) + entries
}
