//! Replaces, removes and adds entries of lists `plugins` in the text of a file. All other bytes stay as they are.
//!
//! The result is only a proposal: [`super::edit`] reads it again and compares it with what it should mean.

use std::collections::BTreeMap;
use std::ops::Range;

use serde_json::Value;

use super::document::{Document, Form, Layout};
use crate::deck::write::{entries_at, in_brackets};

/// Bytes of the text, and what takes their place.
pub(super) type Patch = (Range<usize>, String);

/// The end of a list or map at which lines are added.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Back,
    /// For a text block at the back, whose value changes when a line follows it.
    Front,
}

impl Document<'_> {
    /// `None` if patches overlap.
    pub fn patched(&self, mut patches: Vec<Patch>) -> Option<String> {
        let newline = if self.text[..self.line_end(0)].ends_with("\r\n") {
            "\r\n"
        } else {
            "\n"
        };
        patches.sort_by_key(|(range, _)| (range.start, range.end));

        let mut text = String::with_capacity(self.text.len());
        let mut done = 0;
        for (range, new) in patches {
            text += self.text.get(done..range.start)?;
            let adds_lines = range.start == self.text.len() && new.ends_with('\n');
            if adds_lines && !text.ends_with('\n') {
                text += newline;
            }
            text += &new.replace('\n', newline);
            done = range.end;
        }
        Some(text + self.text.get(done..)?)
    }

    /// Replaces entries of the plugins of `entity`, by position; `None` removes one.
    pub fn replace(
        &self,
        entity: &Layout,
        rows: &BTreeMap<usize, Option<Value>>,
    ) -> Option<Vec<Patch>> {
        let [key, list] = self.field(entity, "plugins")?;
        let first_kept =
            (0..list.children.len()).find(|position| rows.get(position) != Some(&None));

        let mut patches = Vec::new();
        for (&position, row) in rows {
            let end = list.children.get(position)?.range.end;
            let before = position
                .checked_sub(1)
                .map(|before| list.children[before].range.end);
            if list.form == Form::Block {
                let dash = self.dash_after(before.unwrap_or(key.range.end))?;
                let new = row
                    .as_ref()
                    .map(|row| entries_at(self.column(dash), std::slice::from_ref(row)));
                patches.push((
                    self.line_start(dash)..self.line_end(end),
                    new.unwrap_or_default(),
                ));
                continue;
            }

            let opener = before.map_or(list.range.start, |before| self.token_after(before));
            let start = self.token_after(opener + 1);
            if let Some(row) = row {
                patches.push((start..end, in_brackets(row)));
                continue;
            }
            let has_comment = self.text[opener..start].contains('#');
            patches.push((
                if has_comment { start } else { opener + 1 }..end,
                String::new(),
            ));
            let comma = if first_kept.is_some_and(|kept| kept < position) {
                opener
            } else {
                self.token_after(end)
            };
            if self.text[comma..].starts_with(',') {
                patches.push((comma..comma + 1, String::new()));
            }
        }

        if list.form == Form::Block && first_kept.is_none() {
            let rest = self.text[key.range.end..self.line_end(key.range.end)]
                .split('#')
                .next()?;
            patches.push(insert(
                key.range.end + rest.trim_end().len(),
                " []".to_owned(),
            ));
        }
        Some(patches)
    }

    /// Adds entries to the plugins of `entity`.
    pub fn add(&self, entity: &Layout, rows: &[Value], side: Side) -> Option<Vec<Patch>> {
        let flow = || rows.iter().map(in_brackets).collect::<Vec<_>>();
        let Some([key, list]) = self.field(entity, "plugins") else {
            let first = entity.children.first()?.range.start;
            if entity.form == Form::Flow {
                let field = format!("\"plugins\": [{}]", flow().join(", "));
                return Some(vec![self.add_in_brackets(entity, &[field])?]);
            }
            let indent = self.column(first);
            let lines = format!("{:indent$}plugins:\n{}", "", entries_at(indent, rows));
            return Some(vec![insert(
                self.edge(first..entity.range.end, side),
                lines,
            )]);
        };

        let colon = self.token_after(key.range.end) + 1;
        let value = if list.range.is_empty() {
            colon..colon
        } else {
            list.range.clone()
        };
        Some(match list.form {
            Form::Alias => return None,
            Form::Block => {
                let dash = self.dash_after(key.range.end)?;
                vec![insert(
                    self.edge(dash..list.range.end, side),
                    entries_at(self.column(dash), rows),
                )]
            }
            Form::Flow if !list.children.is_empty() => vec![self.add_in_brackets(list, &flow())?],
            Form::Flow if self.text[value.clone()].contains('#') => {
                vec![insert(value.start + 1, flow().join(", "))]
            }
            _ if entity.form == Form::Flow => {
                vec![(colon..value.end, format!(" [{}]", flow().join(", ")))]
            }
            _ => {
                let start = self.text.get(..value.start)?.trim_end_matches(' ').len();
                let lines = entries_at(self.column(key.range.start), rows);
                vec![
                    (start..value.end, String::new()),
                    insert(self.line_end(value.end), lines),
                ]
            }
        })
    }

    /// Each new item gets its own line if the first one has.
    fn add_in_brackets(&self, around: &Layout, items: &[String]) -> Option<Patch> {
        let first = around.children.first()?.range.start;
        let indent = &self.text[self.line_start(first)..first];
        let comma = if indent.trim().is_empty() {
            format!(",\n{indent}")
        } else {
            ", ".to_owned()
        };
        Some(insert(
            around.children.last()?.range.end,
            format!("{comma}{}", items.join(&comma)),
        ))
    }

    fn edge(&self, range: Range<usize>, side: Side) -> usize {
        match side {
            Side::Back => self.line_end(range.end),
            Side::Front => self.line_start(range.start),
        }
    }

    fn line_start(&self, at: usize) -> usize {
        let line = self.text[..at].rsplit('\n').next().unwrap_or_default();
        at - line.trim_start_matches('\u{feff}').len()
    }

    /// The start of the next line.
    fn line_end(&self, at: usize) -> usize {
        self.text[at..]
            .find('\n')
            .map_or(self.text.len(), |length| at + length + 1)
    }

    fn column(&self, at: usize) -> usize {
        at - self.line_start(at)
    }

    /// The next character that is neither blank nor part of a comment.
    fn token_after(&self, mut at: usize) -> usize {
        loop {
            at = self.text.len() - self.text[at..].trim_start().len();
            if !self.text[at..].starts_with('#') {
                return at;
            }
            at = self.line_end(at);
        }
    }

    /// The first dash that begins a later line.
    fn dash_after(&self, mut at: usize) -> Option<usize> {
        loop {
            at = self.token_after(self.line_end(at));
            if self.text[at..].chars().next()? == '-' {
                return Some(at);
            }
        }
    }
}

fn insert(at: usize, text: String) -> Patch {
    (at..at, text)
}
