//! Bars, as SVG: the content security policy allows no inline styles.

use std::ops::Range;

use askama::Template;

use super::badge::Tone;

/// Length of a whole bar.
const FULL: u64 = 1_000;
/// Length of the shortest part, so that one node of thousands can be seen.
const SHORTEST: u64 = 12;

#[derive(Debug, Template)]
#[template(path = "bar.html")]
pub(super) struct Bar {
    length: u64,
    /// Tone, start and length.
    parts: Vec<(Tone, u64, u64)>,
}

impl Bar {
    /// Parts side by side, each as long as its share.
    pub fn shares(counts: &[(Tone, usize)]) -> Self {
        let total = counts.iter().map(|(_, count)| *count as u64).sum::<u64>();
        let mut bar = Self {
            length: 0,
            parts: Vec::new(),
        };
        for (tone, count) in counts.iter().filter(|(_, count)| *count > 0) {
            let length = (*count as u64 * FULL / total).max(SHORTEST);
            bar.parts.push((*tone, bar.length, length));
            bar.length += length;
        }
        bar.length = bar.length.max(1);
        bar
    }

    /// A span of time on an axis. It is empty without a start, and reaches to the axis' end without an end.
    pub fn span(axis: &Range<u64>, tone: Tone, start: Option<u64>, end: Option<u64>) -> Self {
        let whole = axis.end.saturating_sub(axis.start).max(1);
        let place = |at: u64| at.saturating_sub(axis.start).min(whole) * FULL / whole;
        let part = start.map(|start| {
            let length = place(end.unwrap_or(axis.end))
                .saturating_sub(place(start))
                .max(SHORTEST);
            (tone, place(start).min(FULL - length), length)
        });
        Self {
            length: FULL,
            parts: part.into_iter().collect(),
        }
    }
}
