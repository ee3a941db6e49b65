//! Groups a kong.conf into logical [`ConfLine`]s. A line that ends with `\` continues in the next
//! one:
//!
//! ```text
//! plugins = bundled,\     first piece
//! # a comment             skipped
//! my-auth                 second piece
//! ```
//!
//! These pieces form the *joined* line `plugins = bundled,my-auth`. Editors compute positions in
//! the joined line, and [`ConfLine`] maps them back to positions in the file.

use std::ops::Range;

use super::{is_space, trim};

/// One line as Kong sees it, possibly joined from several lines of the file.
#[derive(Clone, Debug)]
pub struct ConfLine {
    /// The range of each piece in the file, without its `\` and newline.
    pieces: Vec<Range<usize>>,
    /// Where each piece ends in the joined line.
    joined_ends: Vec<usize>,
    /// From the first byte of its first line to after the newline of its last one.
    pub span: Range<usize>,
    /// Numbers of those lines in the file, from 1.
    pub numbers: Range<usize>,
}

impl ConfLine {
    fn add_piece(&mut self, piece: Range<usize>) {
        let start = self.joined_ends.last().copied().unwrap_or(0);
        self.joined_ends.push(start + piece.len());
        self.pieces.push(piece);
    }

    /// Concatenates the pieces. `text` is the whole file.
    pub fn joined(&self, text: &[u8]) -> Vec<u8> {
        let mut joined = Vec::new();
        for piece in &self.pieces {
            joined.extend_from_slice(&text[piece.clone()]);
        }
        joined
    }

    /// Maps a position in the joined line to one in the file. The end of the joined line maps to
    /// the end of the last piece.
    pub fn file_position(&self, mut index: usize) -> usize {
        for piece in &self.pieces {
            if index < piece.len() {
                return piece.start + index;
            }
            index -= piece.len();
        }
        self.pieces
            .last()
            .map_or(self.span.start, |piece| piece.end)
    }

    /// Maps a range of the joined line to the ranges of the file that must go to delete it.
    ///
    /// A `\` and newline inside the range go too. But if a comment or a blank line stands between
    /// two pieces, their ranges stay separate, so that it survives.
    pub fn file_ranges(&self, text: &[u8], range: Range<usize>) -> Vec<Range<usize>> {
        let mut ranges: Vec<Range<usize>> = Vec::new();
        // Skip the pieces that end before `range` begins.
        let first = self.joined_ends.partition_point(|end| *end <= range.start);
        for (piece, end) in self.pieces[first..].iter().zip(&self.joined_ends[first..]) {
            let offset_in_joined = end - piece.len();
            if offset_in_joined >= range.end {
                break;
            }
            // The part of `range` that is in this piece.
            let from = range.start.max(offset_in_joined);
            let to = range.end.min(*end);
            if from < to {
                let in_file =
                    piece.start + (from - offset_in_joined)..piece.start + (to - offset_in_joined);
                match ranges.last_mut() {
                    Some(last) if is_continuation_break(&text[last.end..in_file.start]) => {
                        last.end = in_file.end
                    }
                    _ => ranges.push(in_file),
                }
            }
        }
        ranges
    }
}

/// Whether the text between two pieces is only `\`, whitespace and exactly one newline.
fn is_continuation_break(between: &[u8]) -> bool {
    let Some(rest) = between.strip_prefix(b"\\") else {
        return between.is_empty();
    };
    rest.iter().all(|b| is_space(*b)) && rest.iter().filter(|b| **b == b'\n').count() == 1
}

/// Groups the file into logical lines, without comments and blank lines. Also returns where an
/// unfinished continuation at the end of the file begins, if there is one.
pub fn lines(text: &[u8]) -> (Vec<ConfLine>, Option<usize>) {
    let mut lines = Vec::new();
    let mut unfinished: Option<ConfLine> = None;
    let mut end = 0;
    for (number, with_newline) in (1..).zip(text.split_inclusive(|byte| *byte == b'\n')) {
        let start = end;
        end += with_newline.len();
        let file_line = with_newline.trim_suffix(b"\n");
        let non_blank_range = trim(file_line);
        let is_blank_or_comment =
            non_blank_range.is_empty() || matches!(file_line[non_blank_range.start], b';' | b'#');
        if is_blank_or_comment {
            continue;
        }

        let mut line = unfinished.take().unwrap_or(ConfLine {
            pieces: Vec::new(),
            joined_ends: Vec::new(),
            span: start..start,
            numbers: number..number,
        });
        line.span.end = end;
        line.numbers.end = number + 1;
        if let Some(before_backslash) = file_line[..non_blank_range.end].strip_suffix(b"\\") {
            line.add_piece(start..start + before_backslash.len());
            unfinished = Some(line);
        } else {
            line.add_piece(start..start + file_line.len());
            lines.push(line);
        }
    }
    (lines, unfinished.map(|line| line.span.start))
}
