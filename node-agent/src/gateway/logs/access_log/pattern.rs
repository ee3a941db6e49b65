//! Splits a line of the access log into the values of its variables.
//!
//! A pattern consists of *fields*: a variable, and the literal *separator* after it. A client can
//! put separators into its headers: in `a|500|200|b`, either number may be the status. So a
//! backtracking search tries every way to split the line, and keeps only the values on which all
//! ways agree.
//!
//! nginx escapes quotation marks, tabs and line breaks in values. Such a character in a separator
//! is an *anchor*: it can match at only one place. So usual formats allow only one way.

use memchr::memmem::Finder;

use super::values::Escape;
use super::variables::{Slot, Syntax, Variable};

/// The search gives a line up after it has tried so many possible ends of values.
const MAX_TRIES: usize = 2_000;
const ANCHORS: [char; 3] = ['"', '\t', '\n'];

/// The values of a line, by [`Slot`].
pub(super) type Values<'a> = [Option<&'a [u8]>; Slot::COUNT];

#[derive(Clone, Debug)]
pub(super) struct Pattern {
    /// The text before the first variable.
    beginning: String,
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
    separator: Finder<'static>,
    /// The offset of the first anchor in the separator.
    anchor: Option<usize>,
}

impl Field {
    fn find_separator(&self, text: &[u8]) -> Option<usize> {
        match self.separator.needle() {
            // Values before such a separator are short, so a plain loop is fastest.
            [separator] => text.iter().position(|byte| byte == separator),
            _ => self.separator.find(text),
        }
    }

    /// Whether nothing marks the boundary to the `next` field. Both are then matched as one text,
    /// so that the search has fewer ways to try.
    fn runs_into(&self, next: &Self) -> bool {
        if self.separator.needle().is_empty() {
            // Such as `$uri$is_args$args`.
            let is_free = |syntax| matches!(syntax, Syntax::Text | Syntax::Word | Syntax::Words);
            return is_free(self.syntax) && is_free(next.syntax);
        }
        self.syntax == Syntax::Text && next.syntax == Syntax::Text && self.anchor.is_none()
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
        for variable in variables {
            let mut field = Field {
                syntax: syntax_of(&variable.name),
                slot: variable.slot,
                separator: Finder::new(variable.separator).into_owned(),
                anchor: match escape {
                    Escape::Default | Escape::Json => variable.separator.find(ANCHORS),
                    Escape::None => None,
                },
            };
            while fields.pop_if(|last| last.runs_into(&field)).is_some() {
                field.syntax = Syntax::Text;
                field.slot = None;
            }
            fields.push(field);
        }

        let last_slot = fields.iter().rposition(|field| field.slot.is_some());
        let last_needed =
            (last_slot.unwrap_or(0)..fields.len()).find(|at| fields[*at].anchor.is_some());
        Self {
            beginning: beginning.to_owned(),
            tail: last_needed.map(|at| fields.split_off(at + 1)),
            fields,
            escape,
        }
    }

    /// Lets a line have any text after the last field.
    pub fn allow_any_end(&mut self) {
        self.tail = Some(Vec::new());
    }

    /// Returns `None` if the line has another format, or if its status is ambiguous.
    pub fn split<'a>(&self, line: &'a [u8]) -> Option<Values<'a>> {
        let text = line.strip_prefix(self.beginning.as_bytes())?;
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
            let Some(at) = separator.find(rest) else {
                return false;
            };
            rest = &rest[at + separator.needle().len()..];
        }
        true
    }

    /// The length of `text` before its first anchor. No value is longer.
    fn length_before_anchor(&self, text: &[u8]) -> usize {
        let mut anchors = memchr::memchr3_iter(b'"', b'\t', b'\n', text);
        let anchor = match self.escape {
            Escape::Default => anchors.next(),
            Escape::Json => anchors.find(|at| {
                let backslashes = text[..*at].iter().rev().take_while(|byte| **byte == b'\\');
                backslashes.count() % 2 == 0
            }),
            Escape::None => None,
        };
        anchor.unwrap_or(text.len())
    }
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
    /// Records each match of `fields` with `text`, the rest of the line. `room` is the length of
    /// `text` before its first anchor, if that is known.
    fn match_fields(
        &mut self,
        fields: &[Field],
        text: &'a [u8],
        room: Option<usize>,
    ) -> Result<(), Ambiguous> {
        let Some((field, later_fields)) = fields.split_first() else {
            if self.pattern.matches_end(text) {
                self.record_match()?;
            }
            return Ok(());
        };
        let separator = field.separator.needle();
        let room = room.unwrap_or_else(|| self.pattern.length_before_anchor(text));

        if let Some(anchor) = field.anchor {
            if let Some(length) = room.checked_sub(anchor)
                && let Some(rest) = text[length..].strip_prefix(separator)
                && field.syntax.allows(&text[..length])
            {
                self.set_value(field, &text[..length]);
                self.match_fields(later_fields, rest, None)?;
            }
            return Ok(());
        }

        let max_length = field.syntax.max_length(&text[..room]);
        let takes_all =
            separator.is_empty() && (later_fields.is_empty() || field.syntax.is_greedy());
        let mut min_length = if takes_all { max_length } else { 0 };
        let search_end = text.len().min(max_length + separator.len());
        // Each occurrence of the separator is a possible end of the value.
        while min_length <= max_length
            && let Some(offset) = field.find_separator(&text[min_length..search_end])
        {
            self.tries_left = self.tries_left.checked_sub(1).ok_or(Ambiguous)?;
            let (value, rest) = text.split_at(min_length + offset);
            if field.syntax.is_complete(value) {
                self.set_value(field, value);
                let room_left = room.checked_sub(value.len() + separator.len());
                self.match_fields(later_fields, &rest[separator.len()..], room_left)?;
            }
            min_length = value.len() + 1;
        }
        Ok(())
    }

    fn set_value(&mut self, field: &Field, value: &'a [u8]) {
        if let Some(slot) = field.slot {
            self.current[slot as usize] = Some(value);
        }
    }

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
