//! A state, shown as symbol, word and colour.

use askama::Template;
pub(super) use kctl_shared::word::Tone;

#[derive(Clone, Copy, Debug, Template)]
#[template(path = "word.html")]
pub(super) struct StateBadge<'a> {
    pub tone: Tone,
    pub symbol: &'static str,
    pub text: &'a str,
}

impl<'a> StateBadge<'a> {
    pub fn new(text: &'a str) -> Self {
        let (tone, symbol) = kctl_shared::word::mark(text);
        Self { tone, symbol, text }
    }
}
