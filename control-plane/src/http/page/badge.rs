//! The badge that shows a state as symbol, word and colour. Its [`Tone`] selects the colour.

use std::collections::BTreeMap;

use askama::Template;
use kctl_protocol::report::Mark;
pub(super) use kctl_protocol::word::Tone;

#[derive(Clone, Copy, Debug, Template)]
#[template(path = "badge.html")]
pub(super) struct StateBadge<'a> {
    pub tone: Tone,
    pub symbol: &'static str,
    pub text: &'a str,
}

impl<'a> StateBadge<'a> {
    pub fn new(text: &'a str) -> Self {
        let (tone, symbol) = kctl_protocol::word::mark(text);
        Self { tone, symbol, text }
    }

    pub fn marked(mark: Mark, text: &'a str) -> Self {
        Self {
            tone: mark.tone(),
            symbol: mark.as_str(),
            text,
        }
    }
}

/// The sort key of a state: failures first, healthy states last.
pub(super) fn urgency(tone: Tone) -> u8 {
    match tone {
        Tone::Bad => 0,
        Tone::Warn => 1,
        Tone::Busy => 2,
        Tone::Idle => 3,
        Tone::Calm => 4,
        Tone::Good => 5,
    }
}

/// How often each state occurs, the most urgent first.
pub(super) fn count<'a>(words: impl Iterator<Item = &'a str>) -> Vec<(StateBadge<'a>, usize)> {
    let mut counts = BTreeMap::<_, usize>::new();
    for word in words {
        *counts.entry(word).or_default() += 1;
    }
    let mut counts: Vec<_> = counts
        .into_iter()
        .map(|(word, count)| (StateBadge::new(word), count))
        .collect();
    counts.sort_by_key(|(word, _)| urgency(word.tone));
    counts
}
