//! Avoids edits on which even the former release hangs or crashes. They say nothing about the
//! upgrade, and each costs a new start of the Kongs.

use std::collections::{BTreeMap, BTreeSet};

use super::edit::{RequestEdit, RequestEdits};
use super::text::Text;
use crate::run::PluginInput;

/// After so many breakdowns, an input keeps only the edits that have proven harmless.
const MAX_BREAKDOWNS: usize = 2;

#[derive(Debug, Default)]
pub struct Hazards(BTreeMap<PluginInput, Record>);

#[derive(Debug, Default)]
struct Record {
    harmless: BTreeSet<RequestEdit>,
    harmful: BTreeSet<RequestEdit>,
    may_be_delay: bool,
}

impl Hazards {
    pub fn note_answer(&mut self, edits: &RequestEdits) {
        for (input, edit) in edits {
            let record = self.0.entry(input.clone()).or_default();
            if record.allows(edit) {
                record.harmless.insert(edit.clone());
            }
        }
    }

    pub fn note_delay(&mut self, edits: &RequestEdits) {
        for (input, edit) in edits {
            let record = self.0.entry(input.clone()).or_default();
            record.may_be_delay |= is_number(edit) && !record.harmless.contains(edit);
        }
    }

    pub fn note_breakdown(&mut self, edits: &RequestEdits) {
        self.note_delay(edits);
        for (input, edit) in edits {
            let record = self.0.entry(input.clone()).or_default();
            if !record.harmless.contains(edit) {
                record.harmful.insert(edit.clone());
            }
        }
    }

    pub fn allows(&self, edits: &RequestEdits) -> bool {
        edits
            .iter()
            .all(|(input, edit)| self.0.get(input).is_none_or(|record| record.allows(edit)))
    }
}

impl Record {
    fn allows(&self, edit: &RequestEdit) -> bool {
        let is_suspect = self.harmful.contains(edit)
            || self.harmful.len() >= MAX_BREAKDOWNS
            || (self.may_be_delay && is_number(edit));
        !is_suspect || self.harmless.contains(edit)
    }
}

fn is_number(edit: &RequestEdit) -> bool {
    edit.text().is_some_and(Text::is_number)
}
