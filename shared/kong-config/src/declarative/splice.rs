//! Replaces, removes and adds elements (*rows*) of the `plugins` lists in the text of a declarative
//! file. All other bytes stay as they are. A [`Layout`] tells where a value is in that text.
//!
//! A method returns `None` if the text has a form that it cannot patch. Even a successful patch may
//! change other values, so the caller, [`super::edit`], parses the result and verifies it.
//!
//! YAML has two styles of lists. A block list has a dash before each row, and is patched in whole
//! lines. A flow list has brackets and commas, like JSON. All offsets count bytes.
//!
//! ```text
//! plugins:                                # a block list
//! - name: cors
//!
//! plugins: [{name: cors}, {name: acl}]    # a flow list
//! ```

use std::collections::BTreeMap;
use std::ops::Range;

use serde_json::Value;

use super::document::{Document, Form, Layout};
use crate::deck::write::{format_block_list, format_flow};

/// Bytes of the text, and what takes their place.
pub(super) struct Patch {
    range: Range<usize>,
    text: String,
}

impl Patch {
    fn replace(range: Range<usize>, text: String) -> Self {
        Self { range, text }
    }

    fn insert(at: usize, text: String) -> Self {
        Self::replace(at..at, text)
    }

    fn delete(range: Range<usize>) -> Self {
        Self::replace(range, String::new())
    }
}

/// What happens to an existing row.
pub(super) enum RowChange {
    Replace(Value),
    Remove,
}

/// The end of a list or map at which lines are added.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Back,
    /// The fallback for a list that ends in a multi-line string (`|`). Appending a line there can
    /// change the value of that string.
    Front,
}

/// The offsets of one row in a flow list.
struct FlowRow {
    /// The `[` or `,` before the row.
    separator: usize,
    start: usize,
    end: usize,
}

impl Document<'_> {
    /// Returns the patched text, with the file's own line ends. `None` if patches overlap.
    pub fn apply_patches(&self, mut patches: Vec<Patch>) -> Option<String> {
        let first_line = &self.text[..self.next_line_start(0)];
        let newline = if first_line.ends_with("\r\n") {
            "\r\n"
        } else {
            "\n"
        };
        patches.sort_by_key(|patch| (patch.range.start, patch.range.end));

        let mut text = String::with_capacity(self.text.len());
        let mut copied_until = 0;
        for Patch { range, text: new } in patches {
            // If two patches overlap, this range is reversed, and `get` returns `None`.
            text += self.text.get(copied_until..range.start)?;
            // The file's last line may lack its line end.
            let adds_lines = range.start == self.text.len() && new.ends_with('\n');
            if adds_lines && !text.ends_with('\n') {
                text += newline;
            }
            text += &new.replace('\n', newline);
            copied_until = range.end;
        }
        Some(text + self.text.get(copied_until..)?)
    }

    /// Builds the patches that change rows in the plugins of `entity`. The keys are row indexes.
    pub fn patch_replacements(
        &self,
        entity: &Layout,
        changes: &BTreeMap<usize, RowChange>,
    ) -> Option<Vec<Patch>> {
        let [key, list] = self.field(entity, "plugins")?;
        if list.form == Form::Block {
            self.replace_in_block(key, list, changes)
        } else {
            self.replace_in_flow(list, changes)
        }
    }

    fn replace_in_block(
        &self,
        key: &Layout,
        list: &Layout,
        changes: &BTreeMap<usize, RowChange>,
    ) -> Option<Vec<Patch>> {
        let mut patches = Vec::new();
        for (&index, change) in changes {
            let end = list.children.get(index)?.range.end;
            // A row's range starts after its dash, so search for that from the previous row or key.
            let previous = list.children[..index].last().unwrap_or(key);
            let dash = self.dash_after(previous.range.end)?;
            let lines = self.line_start(dash)..self.next_line_start(end);
            patches.push(match change {
                RowChange::Replace(row) => Patch::replace(
                    lines,
                    format_block_list(self.column(dash), std::slice::from_ref(row)),
                ),
                RowChange::Remove => Patch::delete(lines),
            });
        }

        // A block list without rows would be null, so write `plugins: []`.
        if first_remaining_row(list, changes).is_none() {
            patches.push(self.insert_empty_brackets(key)?);
        }
        Some(patches)
    }

    /// Turns `plugins: # comment` into `plugins: [] # comment`.
    fn insert_empty_brackets(&self, key: &Layout) -> Option<Patch> {
        let key_end = key.range.end;
        let rest_of_line = &self.text[key_end..self.next_line_start(key_end)];
        let before_comment = rest_of_line.split('#').next()?.trim_end();
        Some(Patch::insert(
            key_end + before_comment.len(),
            " []".to_owned(),
        ))
    }

    fn replace_in_flow(
        &self,
        list: &Layout,
        changes: &BTreeMap<usize, RowChange>,
    ) -> Option<Vec<Patch>> {
        let first_remaining = first_remaining_row(list, changes);
        let mut patches = Vec::new();
        for (&index, change) in changes {
            let row = self.locate_flow_row(list, index)?;
            if let RowChange::Replace(new_row) = change {
                patches.push(Patch::replace(row.start..row.end, format_flow(new_row)));
                continue;
            }
            patches.push(self.delete_flow_row(&row));

            // In `[a, b]`, `b` is deleted with the comma before it, and `a` with the one after it.
            let follows_remaining_row = first_remaining.is_some_and(|first| first < index);
            if follows_remaining_row {
                patches.extend(self.delete_comma_at(row.separator));
            } else {
                patches.extend(self.delete_comma_at(self.token_after(row.end)));
            }
        }
        Some(patches)
    }

    fn locate_flow_row(&self, list: &Layout, index: usize) -> Option<FlowRow> {
        let end = list.children.get(index)?.range.end;
        let separator = match list.children[..index].last() {
            Some(previous) => self.token_after(previous.range.end),
            None => list.range.start,
        };
        Some(FlowRow {
            separator,
            start: self.token_after(separator + 1),
            end,
        })
    }

    /// Deletes the row with the white space before it, but keeps a comment there.
    fn delete_flow_row(&self, row: &FlowRow) -> Patch {
        let has_comment = self.text[row.separator..row.start].contains('#');
        if has_comment {
            Patch::delete(row.start..row.end)
        } else {
            Patch::delete(row.separator + 1..row.end)
        }
    }

    /// `None` if there is no comma at this offset, for example because the list ends there.
    fn delete_comma_at(&self, at: usize) -> Option<Patch> {
        let is_comma = self.text[at..].starts_with(',');
        is_comma.then(|| Patch::delete(at..at + 1))
    }

    /// Adds rows to the plugins of `entity`, in the style that the file uses there.
    pub fn patch_additions(
        &self,
        entity: &Layout,
        rows: &[Value],
        side: Side,
    ) -> Option<Vec<Patch>> {
        let Some([key, list]) = self.field(entity, "plugins") else {
            return Some(vec![self.add_plugins_field(entity, rows, side)?]);
        };

        match list.form {
            // The list is written elsewhere, so there is no text to add to.
            Form::Alias => None,
            Form::Block => {
                let dash = self.dash_after(key.range.end)?;
                let at = self.insertion_point(dash..list.range.end, side);
                Some(vec![Patch::insert(
                    at,
                    format_block_list(self.column(dash), rows),
                )])
            }
            Form::Flow if !list.children.is_empty() => {
                Some(vec![self.append_to_flow(list, &flow_items(rows))?])
            }
            Form::Flow | Form::Scalar => self.fill_empty_list(entity, key, list, rows),
        }
    }

    /// Adds the field `plugins` to an entity that lacks it.
    fn add_plugins_field(&self, entity: &Layout, rows: &[Value], side: Side) -> Option<Patch> {
        let first_key = entity.children.first()?.range.start;
        if entity.form == Form::Flow {
            let field = format!("\"plugins\": [{}]", flow_items(rows).join(", "));
            return self.append_to_flow(entity, &[field]);
        }
        let indent = self.column(first_key);
        let lines = format!(
            "{:indent$}plugins:\n{}",
            "",
            format_block_list(indent, rows)
        );
        Some(Patch::insert(
            self.insertion_point(first_key..entity.range.end, side),
            lines,
        ))
    }

    /// Adds the first rows to `plugins: []`, `plugins: null` or a bare `plugins:`.
    fn fill_empty_list(
        &self,
        entity: &Layout,
        key: &Layout,
        list: &Layout,
        rows: &[Value],
    ) -> Option<Vec<Patch>> {
        let after_colon = self.token_after(key.range.end) + 1;
        let value = if list.range.is_empty() {
            after_colon..after_colon
        } else {
            list.range.clone()
        };

        // Replacing the brackets would lose a comment between them, so insert the rows there.
        if list.form == Form::Flow && self.text[value.clone()].contains('#') {
            return Some(vec![Patch::insert(
                value.start + 1,
                flow_items(rows).join(", "),
            )]);
        }
        // YAML allows no block list inside brackets.
        if entity.form == Form::Flow {
            let new_list = format!(" [{}]", flow_items(rows).join(", "));
            return Some(vec![Patch::replace(after_colon..value.end, new_list)]);
        }

        // Delete the `[]` or `null`, and start a block list in the next line.
        let start = self.text.get(..value.start)?.trim_end_matches(' ').len();
        let lines = format_block_list(self.column(key.range.start), rows);
        Some(vec![
            Patch::delete(start..value.end),
            Patch::insert(self.next_line_start(value.end), lines),
        ])
    }

    /// Appends items to a flow list or map. Each gets its own line if the first existing item has
    /// one.
    fn append_to_flow(&self, collection: &Layout, items: &[String]) -> Option<Patch> {
        let first = collection.children.first()?.range.start;
        let indent = &self.text[self.line_start(first)..first];
        let comma = if indent.trim().is_empty() {
            format!(",\n{indent}")
        } else {
            ", ".to_owned()
        };
        Some(Patch::insert(
            collection.children.last()?.range.end,
            format!("{comma}{}", items.join(&comma)),
        ))
    }

    fn insertion_point(&self, range: Range<usize>, side: Side) -> usize {
        match side {
            Side::Back => self.next_line_start(range.end),
            Side::Front => self.line_start(range.start),
        }
    }

    fn line_start(&self, at: usize) -> usize {
        let line = self.text[..at].rsplit('\n').next().unwrap_or_default();
        // The first line begins after the byte order mark, if the file has one.
        at - line.trim_start_matches('\u{feff}').len()
    }

    /// Returns the end of the text if `at` is in the last line.
    fn next_line_start(&self, at: usize) -> usize {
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
            at = self.next_line_start(at);
        }
    }

    /// The first dash that begins a later line.
    fn dash_after(&self, mut at: usize) -> Option<usize> {
        loop {
            at = self.token_after(self.next_line_start(at));
            if self.text[at..].chars().next()? == '-' {
                return Some(at);
            }
        }
    }
}

/// The index of the first row that `changes` does not remove.
fn first_remaining_row(list: &Layout, changes: &BTreeMap<usize, RowChange>) -> Option<usize> {
    (0..list.children.len()).find(|index| !matches!(changes.get(index), Some(RowChange::Remove)))
}

fn flow_items(rows: &[Value]) -> Vec<String> {
    rows.iter().map(format_flow).collect()
}
