//! Remembers the edits of test requests on which even the former release hangs or crashes, so that
//! a rehearsal avoids them. They say nothing about the upgrade, and each costs a restart of the
//! temporary Kongs. An edit changes one input of the plugin, such as a header.

use std::collections::{BTreeMap, BTreeSet};

use super::edit::{RequestEdit, RequestEdits};
use super::text::Text;
use crate::run::PluginInput;

/// Once so many edits of an input have led to a hang or a crash, only its harmless ones are sent.
const MAX_BREAKDOWNS: usize = 2;

#[derive(Debug, Default)]
pub struct Hazards {
    by_input: BTreeMap<PluginInput, Record>,
}

#[derive(Debug, Default)]
struct Record {
    harmless: BTreeSet<RequestEdit>,
    harmful: BTreeSet<RequestEdit>,
    /// A request with a number in this input was slow, so the plugin may sleep for that long.
    may_be_delay: bool,
}

impl Hazards {
    /// Marks the edits of an answered request as harmless, except those that are suspect already.
    pub fn note_answer(&mut self, edits: &RequestEdits) {
        for (input, edit) in edits {
            let record = self.by_input.entry(input.clone()).or_default();
            if record.allows(edit) {
                record.harmless.insert(edit.clone());
            }
        }
    }

    /// Notes a slow request. Each number in it that is not known as harmless may be the cause.
    pub fn note_delay(&mut self, edits: &RequestEdits) {
        for (input, edit) in edits {
            let record = self.by_input.entry(input.clone()).or_default();
            record.may_be_delay |= is_number(edit) && !record.harmless.contains(edit);
        }
    }

    /// Notes a hang or a crash. Each edit that is not known as harmless may be the cause.
    pub fn note_breakdown(&mut self, edits: &RequestEdits) {
        self.note_delay(edits);
        for (input, edit) in edits {
            let record = self.by_input.entry(input.clone()).or_default();
            if !record.harmless.contains(edit) {
                record.harmful.insert(edit.clone());
            }
        }
    }

    pub fn allows(&self, edits: &RequestEdits) -> bool {
        edits.iter().all(|(input, edit)| {
            let record = self.by_input.get(input);
            record.is_none_or(|record| record.allows(edit))
        })
    }
}

impl Record {
    fn allows(&self, edit: &RequestEdit) -> bool {
        let is_suspect = self.harmful.contains(edit)
            || self.harmful.len() >= MAX_BREAKDOWNS
            || (self.may_be_delay && is_number(edit));
        self.harmless.contains(edit) || !is_suspect
    }
}

fn is_number(edit: &RequestEdit) -> bool {
    edit.text().is_some_and(Text::is_number)
}
