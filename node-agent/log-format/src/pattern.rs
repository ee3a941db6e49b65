//! Splits a line of the access log into the values of its variables.
//!
//! A pattern consists of *fields*: a variable, and the literal *separator* after it. A client can
//! put separators into its headers: in `a|500|200|b`, either number may be the status. So a
//! backtracking search tries every way to split the line, and keeps only the values on which all
//! ways agree.
//!
//! nginx escapes quotation marks, tabs and line breaks in values. Such a character in a separator
//! is an *anchor*: it can match at only one place. So usual formats allow only one way.
//!
//! A field's *syntax* says which values its variable can have. Its *slot*, if it has one, is where
//! the result keeps that value; the other fields are only skipped.

use crate::separator::Separator;
use crate::values::Escape;
use crate::variables::{Slot, Syntax, Variable};

/// The search gives a line up after it has tried so many possible ends of values.
const MAX_TRIES: usize = 2_000;
const ANCHORS: [char; 3] = ['"', '\t', '\n'];

/// The values of a line, by [`Slot`].
pub(crate) type Values<'a> = [Option<&'a [u8]>; Slot::COUNT];

#[derive(Clone, Debug)]
pub(crate) struct Pattern {
    /// The text before the first variable.
    beginning: Separator,
    fields: Vec<Field>,
    /// The fields after the anchor that follows the last slot. They cannot change any value, so
    /// only their separators are checked. `None` if `fields` reach to the end of the line.
    tail: Option<Vec<Field>>,
    escape: Escape,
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
    /// So many bytes before the next anchor, which is part of the separator.
    BeforeAnchor(usize),
    /// At the greatest length that its syntax allows.
    Longest,
    /// At any occurrence of the separator. Only these fields need backtracking.
    AnySeparator,
}

impl End {
    fn of(syntax: Syntax, separator: &str, escape: Escape, is_last: bool) -> Self {
        if escape != Escape::None
            && let Some(offset) = separator.find(ANCHORS)
        {
            return Self::BeforeAnchor(offset);
        }
        let is_longest = match separator.bytes().next() {
            Some(next_byte) => syntax.is_longest_before(next_byte),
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

        let tail = split_off_tail(&mut fields);
        Self {
            beginning: Separator::new(beginning),
            fields,
            tail,
            escape,
        }
    }

    /// Lets a line have any text after the last field.
    pub fn allow_any_end(&mut self) {
        // An empty tail has no separators to check, so every rest matches.
        self.tail = Some(Vec::new());
    }

    /// Returns `None` if the line has another format, or if its status is ambiguous.
    pub fn split<'a>(&self, line: &'a [u8]) -> Option<Values<'a>> {
        let text = self.beginning.strip_from(line)?;
        let mut search = Search {
            pattern: self,
            tries_left: MAX_TRIES,
            current: Values::default(),
            agreed: None,
        };
        search.match_fields(&self.fields, text, None).ok()?;
        search.agreed
    }

    /// Whether `rest`, the text after the last of `fields`, is the end of a line of this format.
    fn matches_end(&self, mut rest: &[u8]) -> bool {
        let Some(tail) = &self.tail else {
            return rest.is_empty();
        };
        for Field { separator, .. } in tail {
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
            Escape::Json => anchors.find(|at| {
                let backslashes = text[..*at].iter().rev().take_while(|byte| **byte == b'\\');
                backslashes.count() % 2 == 0
            }),
            Escape::None => None,
        };
        anchor.unwrap_or(text.len())
    }
}

/// Removes and returns the fields that need no search; see [`Pattern::tail`].
fn split_off_tail(fields: &mut Vec<Field>) -> Option<Vec<Field>> {
    let last_with_slot = fields
        .iter()
        .rposition(|field| field.slot.is_some())
        .unwrap_or(0);
    let next_with_anchor = (last_with_slot..fields.len()).find(|at| fields[*at].has_anchor())?;
    Some(fields.split_off(next_with_anchor + 1))
}

/// Tries all ways in which a line fits a pattern.
struct Search<'p, 'a> {
    pattern: &'p Pattern,
    tries_left: usize,
    /// The values of the way that is being tried.
    current: Values<'a>,
    /// The values on which all matches so far agree.
    agreed: Option<Values<'a>>,
}

/// Two ways to match a line give different statuses, or there are too many ways to try.
struct Ambiguous;

impl<'a> Search<'_, 'a> {
    /// Records each match of `fields` with `text`, the rest of the line. A way that does not fit
    /// ends with `Ok` too, and records nothing.
    ///
    /// The *room* is the length of `text` before its first anchor. `known_room` passes it from
    /// field to field, and is `None` once an anchor is passed, so each anchor is searched only
    /// once.
    fn match_fields(
        &mut self,
        mut fields: &[Field],
        mut text: &'a [u8],
        mut known_room: Option<usize>,
    ) -> Result<(), Ambiguous> {
        while let Some(field) = fields.split_off_first() {
            let room = known_room.unwrap_or_else(|| self.pattern.length_before_anchor(text));
            let max_length = field.syntax.max_length(&text[..room]);
            let length = match field.end {
                End::BeforeAnchor(offset) => match room.checked_sub(offset) {
                    Some(length) if length <= max_length => length,
                    _ => return Ok(()),
                },
                End::Longest => max_length,
                End::AnySeparator => {
                    return self.try_each_end(field, fields, text, max_length, room);
                }
            };
            let Some(rest) = self.take_value(field, text, length)? else {
                return Ok(());
            };
            known_room = room.checked_sub(text.len() - rest.len());
            text = rest;
        }
        if self.pattern.matches_end(text) {
            self.record_match()?;
        }
        Ok(())
    }

    /// Lets the value of `field` end at each occurrence of its separator, and matches the rest.
    fn try_each_end(
        &mut self,
        field: &Field,
        later_fields: &[Field],
        text: &'a [u8],
        max_length: usize,
        room: usize,
    ) -> Result<(), Ambiguous> {
        let search_end = text.len().min(max_length + field.separator.text.len());
        let mut min_length = 0;
        while min_length <= max_length
            && let Some(offset) = field.separator.find_in(&text[min_length..search_end])
        {
            let length = min_length + offset;
            if let Some(rest) = self.take_value(field, text, length)? {
                let room_left = room.checked_sub(text.len() - rest.len());
                self.match_fields(later_fields, rest, room_left)?;
            }
            min_length = length + 1;
        }
        Ok(())
    }

    /// Gives `field` the first `length` bytes of `text`. Returns the text after its separator, or
    /// `None` if the value cannot end there.
    #[inline(always)]
    fn take_value(
        &mut self,
        field: &Field,
        text: &'a [u8],
        length: usize,
    ) -> Result<Option<&'a [u8]>, Ambiguous> {
        let (value, rest) = text.split_at(length);
        let Some(rest) = field.separator.strip_from(rest) else {
            return Ok(None);
        };
        self.tries_left = self.tries_left.checked_sub(1).ok_or(Ambiguous)?;
        if !field.syntax.is_complete(value) {
            return Ok(None);
        }
        if let Some(slot) = field.slot {
            self.current[slot as usize] = Some(value);
        }
        Ok(Some(rest))
    }

    /// Empties each slot in which the current way disagrees with the earlier ones.
    fn record_match(&mut self) -> Result<(), Ambiguous> {
        let Some(agreed) = &mut self.agreed else {
            self.agreed = Some(self.current);
            return Ok(());
        };
        for (agreed, current) in agreed.iter_mut().zip(self.current) {
            if *agreed != current {
                *agreed = None;
            }
        }
        if agreed[Slot::Status as usize] != self.current[Slot::Status as usize] {
            return Err(Ambiguous);
        }
        Ok(())
    }
}
