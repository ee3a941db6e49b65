//! Tries every way to split one line of the access log, and keeps the values on which all agree.
//!
//! A pattern is a list of [`Field`]s: a variable, and the literal text after it, its `separator`. A
//! value may contain its separator. With `$http_a|$status|$http_b`, the line `a|500|200|b` matches
//! in two ways. A field has a slot if the caller wants its value.
//!
//! An anchor is a character that nginx escapes in values, such as `"`. No value reaches past one.

use super::{End, Field, Pattern, Values};
use crate::variables::Slot;

/// The search gives a line up after it has tried so many possible ends of values.
const MAX_TRIES: usize = 2_000;

/// Returns `None` if `text` does not match the fields of `pattern`, or if its status is ambiguous.
#[inline]
pub(super) fn find_values<'a>(pattern: &Pattern, text: &'a [u8]) -> Option<Values<'a>> {
    let mut search = Search {
        pattern,
        tries_left: MAX_TRIES,
        current: Values::default(),
        agreed: None,
    };
    match search.match_fields(&pattern.fields, text, None) {
        Ok(()) => search.agreed,
        Err(Ambiguous) => None,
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
    /// Records each match of `fields` with `text`, the rest of the line. A way that does not fit
    /// ends with `Ok` too, and records nothing.
    ///
    /// `cached_anchor` is the offset of the first anchor in `text`, if an earlier field found it.
    fn match_fields(
        &mut self,
        mut fields: &[Field],
        mut text: &'a [u8],
        mut cached_anchor: Option<usize>,
    ) -> Result<(), Ambiguous> {
        while let Some(field) = fields.split_off_first() {
            let anchor_at =
                cached_anchor.unwrap_or_else(|| self.pattern.length_before_anchor(text));
            let max_length = field.syntax.max_length(&text[..anchor_at]);
            let length = match field.end {
                // The anchor is `offset` bytes into the separator, which fixes the value's length.
                End::BeforeAnchor(offset) => match anchor_at.checked_sub(offset) {
                    Some(length) if length <= max_length => length,
                    _ => return Ok(()),
                },
                End::Longest => max_length,
                End::AnySeparator => {
                    return self.try_each_end(field, fields, text, max_length, anchor_at);
                }
            };
            let Some(rest) = self.take_value(field, text, length)? else {
                return Ok(());
            };
            cached_anchor = carry_anchor_over(anchor_at, text, rest);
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
        anchor_at: usize,
    ) -> Result<(), Ambiguous> {
        let search_end = text.len().min(max_length + field.separator.text.len());
        let mut min_length = 0;
        while min_length <= max_length
            && let Some(offset) = field.separator.find_in(&text[min_length..search_end])
        {
            let length = min_length + offset;
            if let Some(rest) = self.take_value(field, text, length)? {
                let cached_anchor = carry_anchor_over(anchor_at, text, rest);
                self.match_fields(later_fields, rest, cached_anchor)?;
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
        let status = Slot::Status as usize;
        let was_status_emptied = agreed[status] != self.current[status];
        if was_status_emptied {
            return Err(Ambiguous);
        }
        Ok(())
    }
}

/// The offset of the next anchor in `rest`, a suffix of `text`. `None` if the anchor at `anchor_at`
/// in `text` lies before `rest`, so that the next one has to be searched.
#[inline(always)]
fn carry_anchor_over(anchor_at: usize, text: &[u8], rest: &[u8]) -> Option<usize> {
    let consumed = text.len() - rest.len();
    anchor_at.checked_sub(consumed)
}
