//! The progress bar of an operation, and the bars of its timeline. They are SVG, because the
//! content security policy allows no inline styles.

use std::ops::Range;

use askama::Template;

use super::badge::Tone;

/// Length of a whole bar.
const FULL_LENGTH: u64 = 1_000;
/// Length of the shortest part, so that one node of thousands can be seen.
const MIN_SEGMENT_LENGTH: u64 = 12;

#[derive(Debug, Template)]
#[template(path = "bar.html")]
pub(super) struct Bar {
    length: u64,
    segments: Vec<Segment>,
}

#[derive(Debug)]
struct Segment {
    tone: Tone,
    start: u64,
    length: u64,
}

impl Bar {
    /// Parts side by side, each as long as its share.
    pub fn shares(counts: &[(Tone, usize)]) -> Self {
        let total = counts.iter().map(|(_, count)| *count as u64).sum::<u64>();
        let mut bar = Self {
            length: 0,
            segments: Vec::new(),
        };
        for (tone, count) in counts.iter().filter(|(_, count)| *count > 0) {
            let length = (*count as u64 * FULL_LENGTH / total).max(MIN_SEGMENT_LENGTH);
            bar.segments.push(Segment {
                tone: *tone,
                start: bar.length,
                length,
            });
            bar.length += length;
        }
        // An SVG's view box must not be empty.
        bar.length = bar.length.max(1);
        bar
    }

    /// A span of time on an axis. It is empty without a start, and reaches to the axis' end without
    /// an end.
    pub fn span(axis: &Range<u64>, tone: Tone, start: Option<u64>, end: Option<u64>) -> Self {
        let duration = axis.end.saturating_sub(axis.start).max(1);
        let position =
            |at: u64| at.saturating_sub(axis.start).min(duration) * FULL_LENGTH / duration;
        let segment = start.map(|start| {
            let length = position(end.unwrap_or(axis.end))
                .saturating_sub(position(start))
                .max(MIN_SEGMENT_LENGTH);
            Segment {
                tone,
                start: position(start).min(FULL_LENGTH - length),
                length,
            }
        });
        Self {
            length: FULL_LENGTH,
            segments: segment.into_iter().collect(),
        }
    }
}
