//! Problems that need attention, worst first, each with its fix.

use askama::Template;
use kctl_shared::attention::names;
use kctl_shared::proto::v1::{AttentionView, StatusView};

use super::badge::{StateBadge, Tone};

#[derive(Debug, Template)]
#[template(path = "attention.html")]
pub(super) struct Attention<'a> {
    rows: Vec<Row<'a>>,
}

#[derive(Debug)]
struct Row<'a> {
    item: &'a AttentionView,
    word: StateBadge<'a>,
    nodes: String,
}

impl<'a> Attention<'a> {
    pub fn new(view: &'a StatusView) -> Self {
        let row = |item: &'a AttentionView| {
            let (tone, symbol) = mood(item);
            Row { item, word: StateBadge { tone, symbol, text: &item.severity }, nodes: names(&item.nodes) }
        };
        Self { rows: view.attention.iter().map(row).collect() }
    }
}

pub(super) fn mood(item: &AttentionView) -> (Tone, &'static str) {
    if item.severity == "error" { (Tone::Bad, "✖") } else { (Tone::Warn, "▲") }
}
