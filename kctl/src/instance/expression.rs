//! Evaluates Lua expressions without running them, as far as module names need it.
//!
//! A [`Value`] is a concatenation of [`Piece`]s. After `local name = "acl"`, the expression
//! `"kong.plugins." .. name .. suffix()` has two literals and one unknown piece. A literal knows
//! its place in the source, so that it can be edited.
//!
//! It understands strings, `..`, `format`, variables, fields of constant tables, and values that
//! are derived from `...`. In this file, `at` is the index of a token.

use std::collections::BTreeMap;

use kctl_package::Token;

use super::reader::Reader;

/// Limits for hostile sources, which can nest without end and double a value with each line.
const MAX_DEPTH: usize = 16;
const MAX_PIECES: usize = 32;

/// A position in one of the package's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub file: usize,
    pub byte: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Piece<'a> {
    /// A string literal and its position in the source. The position is `None` if the literal
    /// contains escapes.
    Literal(&'a str, Option<Place>),
    /// Derived from `...`, the name under which Lua loaded the file.
    FromModuleName,
    /// A table that the file with this number builds.
    Table(usize),
    /// `require`, or a function that passes its argument to it.
    Loader,
    /// The first parameter of the function with this name.
    Parameter(&'a str),
    Unknown,
}

/// Pieces, joined by `..`.
pub(super) type Value<'a> = Vec<Piece<'a>>;

/// The fields of all tables of each file, by file and key.
pub(super) type TableFields<'a> = BTreeMap<(usize, &'a str), Value<'a>>;

/// The known start of a value with dots for slashes, and the first piece after it.
pub(super) fn split_known_prefix<'v, 'a>(
    value: &'v [Piece<'a>],
) -> (String, Option<&'v Piece<'a>>) {
    let mut text = String::new();
    for piece in value {
        match piece {
            Piece::Literal(literal, _) => text += &literal.replace('/', "."),
            other => return (text, Some(other)),
        }
    }
    (text, None)
}

impl<'a> Reader<'a, '_> {
    /// Evaluates the expression that begins at `at`. Returns its value and the index after it.
    /// `depth` counts the expressions around it.
    pub(super) fn evaluate(&self, mut at: usize, depth: usize) -> (Value<'a>, usize) {
        let mut value = Vec::new();
        loop {
            if depth > MAX_DEPTH || value.len() > MAX_PIECES {
                return (vec![Piece::Unknown], at);
            }
            let (term, next) = self.evaluate_term(at, depth);
            value.extend(term);
            match self.token(next) {
                Some(Token::Concat) => at = next + 1,
                // In `... or "default"`, the module's name is always set.
                Some(Token::Name("or")) if value == [Piece::FromModuleName] => {
                    return (value, next);
                }
                Some(Token::Name("and" | "or")) => return (vec![Piece::Unknown], next),
                _ => return (value, next),
            }
        }
    }

    /// Evaluates the arguments of a call. `open` is its parenthesis, or the string in `f "text"`.
    /// Returns each value with the index of its first token.
    pub(super) fn evaluate_arguments(&self, open: usize, depth: usize) -> Vec<(Value<'a>, usize)> {
        let mut starts = Vec::new();
        match self.token(open) {
            Some(Token::Text(_)) => return vec![(self.evaluate_term(open, depth).0, open)],
            Some(Token::Sign(b'(')) => starts.push(open + 1),
            _ => return Vec::new(),
        }

        // `index_after` skips nested brackets, so only the commas of this call count.
        let mut at = open + 1;
        while at + 1 < self.index_after(open) && starts.len() < MAX_PIECES {
            if self.token(at) == Some(&Token::Sign(b',')) {
                starts.push(at + 1);
            }
            at = self.index_after(at);
        }
        starts
            .into_iter()
            .map(|start| (self.evaluate(start, depth + 1).0, start))
            .collect()
    }

    /// An operand of `..`, with its fields and calls.
    fn evaluate_term(&self, at: usize, depth: usize) -> (Value<'a>, usize) {
        let at_next = self.index_after(at);
        let (value, name) = match self.token(at) {
            Some(Token::Text(text)) => {
                return (vec![Piece::Literal(text, self.place_of_text(at))], at_next);
            }
            // `{ ... }`
            Some(Token::Sign(b'{')) if self.is_module_name(at + 1) => {
                return (vec![Piece::FromModuleName], at_next);
            }
            Some(Token::Sign(b'{')) => return (vec![Piece::Table(self.file)], at_next),
            Some(Token::Sign(b'(')) => (self.evaluate(at + 1, depth + 1).0, ""),
            Some(Token::Name(name)) if *name != "function" => (self.look_up_variable(name), *name),
            _ if self.is_module_name(at) => return (vec![Piece::FromModuleName], at_next),
            _ => return (vec![Piece::Unknown], at_next),
        };
        self.apply_suffixes(value, name, at_next, depth)
    }

    /// Applies the `.field`, `[key]`, `:method` and `(arguments)` from `at_next` on to `value`.
    /// `name` is the last name before them, which a call needs to recognise `format`.
    fn apply_suffixes(
        &self,
        mut value: Value<'a>,
        mut name: &'a str,
        mut at_next: usize,
        depth: usize,
    ) -> (Value<'a>, usize) {
        let mut is_method = false;
        loop {
            match (self.token(at_next), self.token(at_next + 1)) {
                // `.field` or `:method`
                (Some(Token::Sign(sign @ (b'.' | b':'))), Some(Token::Name(key))) => {
                    name = key;
                    is_method = *sign == b':';
                    if !is_method {
                        value = self.look_up_field(&value, key);
                    }
                    at_next += 1;
                }
                // `["field"]`
                (Some(Token::Sign(b'[')), Some(Token::Text(key))) => {
                    value = self.look_up_field(&value, key)
                }
                // `[expression]`, or a call with a table
                (Some(Token::Sign(b'[' | b'{')), _) => value = derive_from([&value]),
                // `(arguments)`, or a call with a string
                (Some(Token::Sign(b'(') | Token::Text(_)), _) => {
                    let mut arguments = Vec::new();
                    if is_method {
                        arguments.push(value.clone());
                    }
                    for (argument, _) in self.evaluate_arguments(at_next, depth) {
                        arguments.push(argument);
                    }
                    value = self.evaluate_call(&value, name, arguments);
                    name = "";
                    is_method = false;
                }
                _ => return (value, at_next),
            }
            at_next = self.index_after(at_next);
        }
    }

    fn look_up_field(&self, table: &Value<'a>, key: &'a str) -> Value<'a> {
        match table.as_slice() {
            // Kong's wrapper of `require`.
            _ if key == "load_module_if_exists" => vec![Piece::Loader],
            [Piece::Table(file)] => self
                .fields
                .get(&(*file, key))
                .cloned()
                .unwrap_or_else(|| vec![Piece::Unknown]),
            _ => derive_from([table]),
        }
    }

    /// What a call of the function with this value and name returns.
    fn evaluate_call(
        &self,
        function: &Value<'a>,
        name: &str,
        arguments: Vec<Value<'a>>,
    ) -> Value<'a> {
        let is_format = name.ends_with("format") || name.ends_with("fmt");
        match (function.as_slice(), arguments.split_first()) {
            // `require "constants"` returns a table of that file.
            ([Piece::Loader], Some((module, _))) => match split_known_prefix(module) {
                (module, None) => vec![self.file_of(&module).map_or(Piece::Unknown, Piece::Table)],
                _ => vec![Piece::Unknown],
            },
            (_, Some((pattern, values))) if is_format => match pattern.as_slice() {
                [Piece::Literal(pattern, place)] => evaluate_format(pattern, *place, values),
                _ => derive_from(&arguments),
            },
            _ => derive_from(&arguments),
        }
    }
}

/// The result of an unknown operation on these values. kctl keeps only whether it depends on `...`.
fn derive_from<'v, 'a: 'v>(values: impl IntoIterator<Item = &'v Value<'a>>) -> Value<'a> {
    let is_derived = values
        .into_iter()
        .any(|value| value.contains(&Piece::FromModuleName));
    vec![if is_derived {
        Piece::FromModuleName
    } else {
        Piece::Unknown
    }]
}

/// `string.format`, up to the first directive other than `%s`.
fn evaluate_format<'a>(pattern: &'a str, place: Option<Place>, values: &[Value<'a>]) -> Value<'a> {
    let mut result = Vec::new();
    let mut offset = 0;
    let mut values = values.iter();
    loop {
        let rest = &pattern[offset..];
        let text = rest.split('%').next().unwrap_or(rest);
        result.push(Piece::Literal(
            text,
            place.map(|place| Place {
                byte: place.byte + offset,
                ..place
            }),
        ));
        match (&rest[text.len()..], values.next()) {
            ("", _) => return result,
            (directive, Some(value))
                if directive.starts_with("%s") && result.len() < MAX_PIECES =>
            {
                result.extend(value.iter().cloned());
            }
            _ => return [result, vec![Piece::Unknown]].concat(),
        }
        offset += text.len() + "%s".len();
    }
}
