//! Splits a line of the access log into the values of its variables.
//!
//! A pattern consists of [`Field`]s: a variable, and the literal text after it, its [`Separator`].
//! A client can put separators into its headers: in `a|500|200|b`, either number may be the status.
//! So a backtracking search tries every way to split the line, and keeps only the values on which
//! all ways agree.
//!
//! nginx escapes quotation marks, tabs and line breaks in values. Such a character in a separator
//! is an anchor: it can match at only one place. So usual formats allow only one way.
//!
//! A field's [`Syntax`] says which values its variable can have. Its slot, if it has one, is
//! where the result keeps that value; the other fields are only skipped.
//!
//! This file builds the pattern once for each format, and `search` applies it to each line. For
//! `"$request" $status $http_x|$http_y`, the value of `$request` ends at an anchor, that of
//! `$status` after three digits, and nothing tells at which `|` the value of `$http_x` ends.

mod search;

use crate::separator::Separator;
use crate::values::Escape;
use crate::variables::{Slot, Syntax, Variable};

const ANCHORS: [char; 3] = ['"', '\t', '\n'];

/// The values of a line, by [`Slot`].
pub(crate) type Values<'a> = [Option<&'a [u8]>; Slot::COUNT];

#[derive(Clone, Debug)]
pub(crate) struct Pattern {
    /// The text before the first variable.
    beginning: Separator,
    fields: Vec<Field>,
    ending: Ending,
    escape: Escape,
}

/// What a line has after the last of a pattern's `fields`.
#[derive(Clone, Debug)]
enum Ending {
    Nothing,
    AnyText,
    /// More fields, of which only the separators are checked. Any text may follow the last.
    SkippedFields(Vec<Field>),
}

#[derive(Clone, Debug)]
struct Field {
    syntax: Syntax,
    slot: Option<Slot>,
    separator: Separator,
    end: End,
}

/// Where the value of a field ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// So many bytes before the next anchor, which is part of the separator: 2 for `] "`.
    BeforeAnchor(usize),
    /// At the greatest length that its syntax allows.
    Longest,
    /// At any occurrence of the separator. Only these fields need backtracking.
    AnySeparator,
}

impl End {
    fn of(syntax: Syntax, separator: &str, escape: Escape, is_last: bool) -> Self {
        let are_values_escaped = escape != Escape::None;
        if are_values_escaped && let Some(offset) = separator.find(ANCHORS) {
            return Self::BeforeAnchor(offset);
        }
        let is_longest = match separator.bytes().next() {
            // In `$pid|`, the value must take all digits, or `|` would not come next.
            Some(next_byte) => syntax.is_longest_before(next_byte),
            // No separator follows. In `$host$request_uri`, the host takes all that it can.
            None => is_last || syntax.is_greedy(),
        };
        if is_longest {
            Self::Longest
        } else {
            Self::AnySeparator
        }
    }
}

impl Field {
    fn has_anchor(&self) -> bool {
        matches!(self.end, End::BeforeAnchor(_))
    }

    /// Whether nothing marks the boundary to the `next` field. Both are then matched as one text,
    /// so that the search has fewer ways to try.
    fn runs_into(&self, next: Syntax) -> bool {
        if self.separator.text.is_empty() {
            // Such as `$uri$is_args$args`.
            let is_free = |syntax| matches!(syntax, Syntax::Text | Syntax::Word | Syntax::Words);
            return is_free(self.syntax) && is_free(next);
        }
        // Such as `$http_x|$http_y`, where either value may contain the separator.
        self.syntax == Syntax::Text && next == Syntax::Text && !self.has_anchor()
    }
}

impl Pattern {
    pub fn new(
        beginning: &str,
        variables: &[Variable<'_>],
        escape: Escape,
        syntax_of: fn(&str) -> Syntax,
    ) -> Self {
        let mut fields: Vec<Field> = Vec::new();
        for (index, variable) in variables.iter().enumerate() {
            let mut syntax = syntax_of(&variable.name);
            let mut slot = variable.slot;
            // Fields without a boundary between them become one text, whose value is of no use.
            while fields.pop_if(|last| last.runs_into(syntax)).is_some() {
                syntax = Syntax::Text;
                slot = None;
            }
            let is_last = index + 1 == variables.len();
            fields.push(Field {
                syntax,
                slot,
                separator: Separator::new(variable.separator),
                end: End::of(syntax, variable.separator, escape, is_last),
            });
        }

        let ending = split_off_ending(&mut fields);
        Self {
            beginning: Separator::new(beginning),
            fields,
            ending,
            escape,
        }
    }

    /// Lets a line have any text after the last field.
    pub fn allow_any_end(&mut self) {
        self.ending = Ending::AnyText;
    }

    /// Returns `None` if the line has another format, or if its status is ambiguous.
    pub fn split<'a>(&self, line: &'a [u8]) -> Option<Values<'a>> {
        let text = self.beginning.strip_from(line)?;
        search::find_values(self, text)
    }

    /// Whether `rest`, the text after the last of `fields`, is the end of a line of this format.
    fn matches_end(&self, mut rest: &[u8]) -> bool {
        let skipped_fields = match &self.ending {
            Ending::Nothing => return rest.is_empty(),
            Ending::AnyText => return true,
            Ending::SkippedFields(fields) => fields,
        };
        for Field { separator, .. } in skipped_fields {
            let Some(at) = separator.find_in(rest) else {
                return false;
            };
            rest = &rest[at + separator.text.len()..];
        }
        true
    }

    /// The length of `text` before its first anchor. No value is longer.
    fn length_before_anchor(&self, text: &[u8]) -> usize {
        let mut anchors = memchr::memchr3_iter(b'"', b'\t', b'\n', text);
        let anchor = match self.escape {
            Escape::Default => anchors.next(),
            // JSON keeps a quotation mark in a value, with a backslash before it.
            Escape::Json => anchors.find(|at| !ends_with_escaping_backslash(&text[..*at])),
            Escape::None => None,
        };
        anchor.unwrap_or(text.len())
    }
}

/// Backslashes escape each other in pairs, so only an odd one escapes the next character.
fn ends_with_escaping_backslash(text: &[u8]) -> bool {
    let backslashes = text.iter().rev().take_while(|byte| **byte == b'\\');
    backslashes.count() % 2 == 1
}

/// Removes the fields that need no search. After the last slot and the next anchor, it does not
/// matter how the rest of a line is split.
fn split_off_ending(fields: &mut Vec<Field>) -> Ending {
    let last_with_slot = fields
        .iter()
        .rposition(|field| field.slot.is_some())
        .unwrap_or(0);
    match (last_with_slot..fields.len()).find(|at| fields[*at].has_anchor()) {
        Some(with_anchor) => Ending::SkippedFields(fields.split_off(with_anchor + 1)),
        None => Ending::Nothing,
    }
}
