//! Matches the regular expressions of routes, and invents texts that match them.

use std::cell::OnceCell;

use regex::bytes::{Regex, RegexBuilder};
use regex_syntax::ParserBuilder;
use regex_syntax::hir::{Class, Hir, HirKind, Look};

/// Nested repetitions could otherwise ask for gigabytes.
const MAX_EXAMPLE_BYTES: usize = 1024;
/// The characters that stand for a class, the most ordinary first.
const PREFERRED: &[u8] = b"a1bcdefghijklmnopqrstuvwxyz234567890ABCDEFGHIJKLMNOPQRSTUVWXYZ-_/.";

/// Texts that every value has which matches a pattern.
#[derive(Default)]
pub struct Literals {
    pub start: Vec<u8>,
    pub inner: Vec<Vec<u8>>,
}

#[derive(Clone, Debug)]
pub struct Pattern {
    text: String,
    /// `None` inside for syntax that only PCRE has, such as a lookahead.
    compiled: OnceCell<Option<Regex>>,
}

impl Pattern {
    pub fn new(text: String) -> Self {
        Self {
            text,
            compiled: OnceCell::new(),
        }
    }

    pub fn text(&self) -> &str {
        &self.text
    }

    /// `None` if only Kong can tell.
    pub fn matches(&self, value: &str) -> Option<bool> {
        let is_compiled = matches!(self.compiled.get(), Some(Some(_)));
        // This spares a probe the compilation of thousands of patterns.
        if (!is_compiled || !value.is_ascii()) && !value.starts_with(self.literal_prefix()) {
            return Some(false);
        }
        let regex = self
            .compiled
            .get_or_init(|| RegexBuilder::new(&self.text).unicode(false).build().ok());
        // Kong's routers disagree on whether they match bytes or characters.
        value
            .is_ascii()
            .then_some(regex.as_ref()?.is_match(value.as_bytes()))
    }

    /// A text with which every match begins.
    fn literal_prefix(&self) -> &str {
        let Some(text) = self
            .text
            .strip_prefix('^')
            .filter(|text| !text.contains('|'))
        else {
            return "";
        };
        let rest =
            text.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || "/-_".contains(c));
        let is_last_optional = rest.starts_with(['?', '*', '{']);
        &text[..(text.len() - rest.len()).saturating_sub(is_last_optional.into())]
    }

    /// Invents a short text. It ignores assertions such as `\b`, so the caller checks the match.
    pub fn example(&self) -> Option<String> {
        String::from_utf8(example_of(&self.parse()?)?).ok()
    }

    pub fn find_literals(&self) -> Literals {
        let mut literals = Literals {
            start: self.literal_prefix().into(),
            inner: Vec::new(),
        };
        let Some(tree) = self.parse() else {
            return literals;
        };
        let mut is_at_start = false;
        for part in list_sequence(&tree) {
            match part {
                HirKind::Literal(text) if is_at_start => literals.start = text.0.to_vec(),
                HirKind::Literal(text) => literals.inner.push(text.0.to_vec()),
                _ => {}
            }
            is_at_start = matches!(part, HirKind::Look(Look::Start));
        }
        literals
    }

    fn parse(&self) -> Option<Hir> {
        ParserBuilder::new()
            .unicode(false)
            .utf8(false)
            .build()
            .parse(&self.text)
            .ok()
    }
}

/// The parts that a match passes one after the other.
fn list_sequence(tree: &Hir) -> Vec<&HirKind> {
    match tree.kind() {
        HirKind::Concat(parts) => parts.iter().flat_map(list_sequence).collect(),
        HirKind::Capture(capture) => list_sequence(&capture.sub),
        part => vec![part],
    }
}

fn example_of(tree: &Hir) -> Option<Vec<u8>> {
    match tree.kind() {
        HirKind::Empty | HirKind::Look(_) => Some(Vec::new()),
        HirKind::Literal(literal) => Some(literal.0.to_vec()),
        HirKind::Class(class) => Some(vec![member_of(class)?]),
        HirKind::Capture(capture) => example_of(&capture.sub),
        HirKind::Alternation(branches) => branches.iter().find_map(example_of),
        HirKind::Concat(parts) => Some(
            parts
                .iter()
                .map(example_of)
                .collect::<Option<Vec<_>>>()?
                .concat(),
        ),
        HirKind::Repetition(repetition) => {
            // An empty `.*` between two slashes would give a path that Kong normalizes.
            let count = repetition.min.max(repetition.max.is_none().into()) as usize;
            let once = example_of(&repetition.sub)?;
            (once.len().saturating_mul(count) <= MAX_EXAMPLE_BYTES).then(|| once.repeat(count))
        }
    }
}

fn member_of(class: &Class) -> Option<u8> {
    let bytes = match class {
        Class::Bytes(bytes) => bytes.clone(),
        Class::Unicode(characters) => characters.to_byte_class()?,
    };
    let is_member = |byte: &u8| {
        bytes
            .iter()
            .any(|range| (range.start()..=range.end()).contains(byte))
    };
    PREFERRED.iter().copied().chain(b' '..=b'~').find(is_member)
}
