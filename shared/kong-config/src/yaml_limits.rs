//! Rejects YAML that is too large or too deeply nested, before serde reads it. Serde's parser
//! copies the value of every alias, and needs quadratic time for nested brackets. The limits are
//! the same as for decK files.

use granit_parser::Event;

use crate::deck::budget::{Budget, Size};
use crate::deck::problem::FatalError;
use crate::deck::yaml::{Anchors, NO_ANCHOR, parser, reason};

/// Serde's parser follows YAML 1.1, where these are line breaks. They are replaced, so that the
/// parser here sees the same structure.
const OLD_LINE_BREAKS: [char; 3] = ['\u{85}', '\u{2028}', '\u{2029}'];

#[derive(Debug, thiserror::Error)]
#[error("line {line}: {message}")]
pub struct YamlError {
    line: usize,
    message: String,
}

/// # Errors
/// The text is no YAML, is nested too deeply, or expands to too many values.
pub fn check(text: &str) -> Result<(), YamlError> {
    let text = text.replace(OLD_LINE_BREAKS, "\n");
    let to_error = |line, FatalError { message, .. }| YamlError { line, message };
    let mut meter = Meter {
        open_collections: Vec::new(),
        anchors: Anchors::new(Size::clone),
        budget: Budget::new(),
    };
    for event in parser(&text) {
        let (event, span) = event
            .map_err(|error| to_error(error.marker().line(), reason::explain(error.kind())))?;
        meter
            .handle_event(event)
            .map_err(|error| to_error(span.start.line(), error))?;
    }
    Ok(())
}

/// Measures a document as it is parsed. It keeps only the size of each value.
struct Meter {
    /// The size so far and the anchor id of each unfinished list or map, the innermost last.
    open_collections: Vec<(Size, usize)>,
    /// The size of each value with an anchor (`&name`), which every alias (`*name`) adds again.
    anchors: Anchors<Size>,
    /// How many more values the document may have, including the copies for aliases.
    budget: Budget,
}

impl Meter {
    fn handle_event(&mut self, event: Event) -> Result<(), FatalError> {
        match event {
            Event::Scalar {
                value, anchor_id, ..
            } => self.add(Size::of_text(&value), anchor_id),
            Event::Alias { anchor_id, .. } => {
                let nesting = self.open_collections.len();
                let size = self.anchors.expand(anchor_id, nesting, &mut self.budget)?;
                self.add(size, NO_ANCHOR)
            }
            Event::SequenceStart { anchor_id, .. } | Event::MappingStart { anchor_id, .. } => {
                self.open_collections.push((Size::EMPTY, anchor_id));
                Ok(())
            }
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => {
                match self.open_collections.pop() {
                    Some((size, anchor)) => self.add(size, anchor),
                    None => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }

    /// Counts a finished value against the budget, and adds its size to the enclosing list or map.
    fn add(&mut self, size: Size, anchor: usize) -> Result<(), FatalError> {
        self.budget.charge_value()?;
        if let Some((parent, _)) = self.open_collections.last_mut() {
            // A map's keys arrive as values of their own, so the key here is empty.
            *parent = parent.with_child("", size);
        }
        self.anchors.define(anchor, &size, &mut self.budget)
    }
}
