//! Evaluates Lua expressions without running them, as far as module names need it.
//!
//! A [`Value`] is a concatenation of [`Piece`]s. After `local name = "acl"`, the expression
//! `"kong.plugins." .. name .. suffix()` has two literals and one unknown piece. A literal knows
//! its place in the source, so that it can be edited.
//!
//! It understands strings, `..`, `format`, variables, fields of constant tables, and values that
//! are derived from `...`. In this file, `at` is the index of a token.
//!
//! Lua passes a file its own module name as `...`. A name that is derived from `...` changes by
//! itself when [`super::rename`] moves the file, and so needs no edit.

use std::collections::BTreeMap;

use kctl_package::Token;

use super::reader::{Argument, Reader};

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
    /// A table that the file with this number builds. All tables of a file count as one.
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

/// Joins the literals at the start of a value, and replaces `/` by `.` as in a module name. Also
/// returns the first piece that is no literal, or `None` if the whole value is known.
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
                // `... or "default"` is always `...`, because a required file has a name.
                Some(Token::Name("or")) if value == [Piece::FromModuleName] => {
                    return (value, next);
                }
                Some(Token::Name("and" | "or")) => return (vec![Piece::Unknown], next),
                _ => return (value, next),
            }
        }
    }

    /// Evaluates the arguments of a call. `open` is its parenthesis, or the string in `f "text"`.
    pub(super) fn evaluate_arguments(&self, open: usize, depth: usize) -> Vec<Argument<'a>> {
        let mut starts = Vec::new();
        match self.token(open) {
            Some(Token::Text(_)) => {
                let (value, _) = self.evaluate_term(open, depth);
                return vec![Argument { value, at: open }];
            }
            Some(Token::Sign(b'(')) => starts.push(open + 1),
            _ => return Vec::new(),
        }

        // `index_after` skips nested brackets, so only the commas of this call count.
        let mut at = open + 1;
        let after_call = self.index_after(open);
        while at + 1 < after_call && starts.len() < MAX_PIECES {
            if self.token(at) == Some(&Token::Sign(b',')) {
                starts.push(at + 1);
            }
            at = self.index_after(at);
        }
        starts
            .into_iter()
            .map(|start| {
                let (value, _) = self.evaluate(start, depth + 1);
                Argument { value, at: start }
            })
            .collect()
    }

    /// Evaluates one operand of `..`, such as `a.b("c")`. Returns its value and the index after it.
    fn evaluate_term(&self, at: usize, depth: usize) -> (Value<'a>, usize) {
        let at_next = self.index_after(at);
        let (value, name) = match self.token(at) {
            Some(Token::Text(text)) => {
                return (vec![Piece::Literal(text, self.place_of_text(at))], at_next);
            }
            // Literally `{ ... }`: a table that holds the module name.
            Some(Token::Sign(b'{')) if self.is_module_name(at + 1) => {
                return (vec![Piece::FromModuleName], at_next);
            }
            Some(Token::Sign(b'{')) => return (vec![Piece::Table(self.file)], at_next),
            Some(Token::Sign(b'(')) => {
                let (inner_value, _) = self.evaluate(at + 1, depth + 1);
                (inner_value, None)
            }
            Some(Token::Name(name)) if *name != "function" => {
                (self.look_up_variable(name), Some(*name))
            }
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
        mut name: Option<&'a str>,
        mut at_next: usize,
        depth: usize,
    ) -> (Value<'a>, usize) {
        let mut is_method = false;
        loop {
            match (self.token(at_next), self.token(at_next + 1)) {
                // `.field`
                (Some(Token::Sign(b'.')), Some(Token::Name(key))) => {
                    value = self.look_up_field(&value, key);
                    name = Some(*key);
                    is_method = false;
                    // Skip the dot. The end of the loop skips the name.
                    at_next += 1;
                }
                // `:method` keeps `value`, which becomes the first argument of the call.
                (Some(Token::Sign(b':')), Some(Token::Name(method))) => {
                    name = Some(*method);
                    is_method = true;
                    at_next += 1;
                }
                // `["field"]`
                (Some(Token::Sign(b'[')), Some(Token::Text(key))) => {
                    value = self.look_up_field(&value, key)
                }
                // `[expression]`, or a call with a table
                (Some(Token::Sign(b'[' | b'{')), _) => value = opaque_result_of([&value]),
                // `(arguments)`, or a call with a string
                (Some(Token::Sign(b'(') | Token::Text(_)), _) => {
                    let mut arguments = Vec::new();
                    if is_method {
                        arguments.push(value.clone());
                    }
                    for argument in self.evaluate_arguments(at_next, depth) {
                        arguments.push(argument.value);
                    }
                    value = self.evaluate_call(&value, name, arguments);
                    name = None;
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
            _ => opaque_result_of([table]),
        }
    }

    /// Evaluates the result of a call. Only `require` and `string.format` are understood. `name` is
    /// the name by which the function is called, if it has one.
    fn evaluate_call(
        &self,
        function: &Value<'a>,
        name: Option<&str>,
        arguments: Vec<Value<'a>>,
    ) -> Value<'a> {
        // The suffixes also match local aliases, such as `local str_fmt = string.format`.
        let is_format = name.is_some_and(|name| name.ends_with("format") || name.ends_with("fmt"));
        match (function.as_slice(), arguments.split_first()) {
            // `require "constants"` returns a table of that file.
            ([Piece::Loader], Some((module, _))) => match split_known_prefix(module) {
                (module, None) => vec![self.file_of(&module).map_or(Piece::Unknown, Piece::Table)],
                _ => vec![Piece::Unknown],
            },
            (_, Some((pattern, values))) if is_format => match pattern.as_slice() {
                [Piece::Literal(pattern, place)] => evaluate_format(pattern, *place, values),
                _ => opaque_result_of(&arguments),
            },
            _ => opaque_result_of(&arguments),
        }
    }
}

/// The result of an unknown operation on these values. kctl keeps only whether it depends on `...`.
fn opaque_result_of<'v, 'a: 'v>(values: impl IntoIterator<Item = &'v Value<'a>>) -> Value<'a> {
    let is_derived = values
        .into_iter()
        .any(|value| value.contains(&Piece::FromModuleName));
    vec![if is_derived {
        Piece::FromModuleName
    } else {
        Piece::Unknown
    }]
}

/// Evaluates `string.format(pattern, values…)`. From the first directive other than `%s` on, the
/// result is unknown. `place` is the position of the pattern in the source.
fn evaluate_format<'a>(pattern: &'a str, place: Option<Place>, values: &[Value<'a>]) -> Value<'a> {
    let mut result = Vec::new();
    let mut offset = 0;
    let mut values = values.iter();
    loop {
        let unread = &pattern[offset..];
        let (text, from_directive) = unread.split_at(unread.find('%').unwrap_or(unread.len()));
        let text_place = place.map(|place| Place {
            byte: place.byte + offset,
            ..place
        });
        result.push(Piece::Literal(text, text_place));
        if from_directive.is_empty() {
            return result;
        }

        let can_substitute = from_directive.starts_with("%s") && result.len() < MAX_PIECES;
        match values.next() {
            Some(value) if can_substitute => result.extend(value.iter().cloned()),
            _ => {
                result.push(Piece::Unknown);
                return result;
            }
        }
        offset += text.len() + "%s".len();
    }
}
