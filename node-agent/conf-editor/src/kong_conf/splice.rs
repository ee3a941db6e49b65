//! The low-level edits of a kong.conf: replaces byte ranges, and adds or deletes whole lines.
//!
//! A line that kctl adds carries a comment, the [`MARK`]. Deleting such a line restores the file
//! byte for byte.

use std::ops::Range;

use super::grammar::{self, Entry};
use super::{Comments, KongConf, MARK};

/// A range of the file, and the bytes that replace it.
pub(super) type Splice = (Range<usize>, Vec<u8>);

impl KongConf {
    /// The text with all `splices` applied. Their ranges must not overlap.
    pub(super) fn spliced(&self, mut splices: Vec<Splice>) -> Vec<u8> {
        splices.sort_by_key(|(range, _)| (range.start, range.end));
        let mut text = Vec::with_capacity(self.text.len());
        let mut at = 0;
        for (range, insert) in splices {
            text.extend_from_slice(&self.text[at..range.start]);
            text.extend_from_slice(&insert);
            at = range.end;
        }
        text.extend_from_slice(&self.text[at..]);
        text
    }

    /// The splices that delete `ranges` of the setting `entry`. A setting may continue over several
    /// lines with `\`; the ranges count as if these were joined into one.
    pub(super) fn deletions(&self, entry: &Entry, ranges: Vec<Range<usize>>) -> Vec<Splice> {
        ranges
            .into_iter()
            .flat_map(|range| entry.line.file_ranges(&self.text, range))
            .map(|range| (range, Vec::new()))
            .collect()
    }

    /// The text with a marked line added at the top level, below the comment that documents `key`
    /// if there is one.
    pub(super) fn with_line(&self, key: &str, value: &[u8]) -> Vec<u8> {
        let place = grammar::after_comment(&self.text, key).or(self.parsed.insert_before);
        self.with_line_at(place, key, value)
    }

    /// As [`Self::with_line`], but at `place`, or at the end of the file without one.
    pub(super) fn with_line_at(&self, place: Option<usize>, key: &str, value: &[u8]) -> Vec<u8> {
        let setting = [key.as_bytes(), b" = ", value].concat();
        let mut line = if self.marks_above() {
            [MARK.as_bytes(), self.line_break(), &setting].concat()
        } else {
            [&setting[..], b" ", MARK.as_bytes()].concat()
        };

        let at = place.unwrap_or(self.text.len());
        let lacks_final_break = !self.text.is_empty() && !self.text.ends_with(b"\n");
        if at == self.text.len() && lacks_final_break {
            // The file has no final line break, and does not get one.
            line.insert(0, b'\n');
        } else {
            line.extend_from_slice(self.line_break());
        }
        self.spliced(vec![(at..at, line)])
    }

    /// The line break that the file's first line uses.
    fn line_break(&self) -> &'static [u8] {
        let first_line = self.text.split_inclusive(|byte| *byte == b'\n').next();
        if first_line.is_some_and(|line| line.ends_with(b"\r\n")) {
            b"\r\n"
        } else {
            b"\n"
        }
    }

    /// The text without lines that [`Self::with_line`] once added. `entries` has the file's order.
    pub(super) fn without_lines<'a>(
        &self,
        entries: impl IntoIterator<Item = &'a Entry>,
    ) -> Vec<u8> {
        let mut splices = Vec::new();
        let mut deleted_up_to = 0;
        for entry in entries {
            let mut span = entry.line.span.clone();
            if self.marks_above() && self.is_marked(entry) {
                span.start = self.line_above(entry).start;
            }
            deleted_up_to = span.end;
            splices.push((span, Vec::new()));
        }

        let mut text = self.spliced(splices);
        if deleted_up_to == self.text.len() && !self.text.ends_with(b"\n") {
            // The file had no final line break, so `with_line_at` put one before the line instead.
            text.pop();
        }
        text
    }

    /// Whether kctl has added the line of `entry`.
    pub(super) fn is_marked(&self, entry: &Entry) -> bool {
        if self.marks_above() {
            let above = &self.text[self.line_above(entry)];
            return &above[grammar::trim(above)] == MARK.as_bytes();
        }
        let joined = entry.line.joined(&self.text);
        let comment = &joined[entry.value_range.end..];
        &comment[grammar::trim(comment)] == MARK.as_bytes()
    }

    /// Whether the mark stands above the line and not behind it. Kong 0.9.0 would read a comment
    /// after a list as part of that list.
    fn marks_above(&self) -> bool {
        self.style.comments == Comments::FirstButNotInLists
    }

    /// The range of the line before `entry`, with its line break. Empty at the top of the file.
    fn line_above(&self, entry: &Entry) -> Range<usize> {
        let end = entry.line.span.start;
        let mut earlier_lines = self.text[..end].split_inclusive(|byte| *byte == b'\n');
        let start = end - earlier_lines.next_back().unwrap_or_default().len();
        start..end
    }
}
