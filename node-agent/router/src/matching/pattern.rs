//! Matches the regular expressions of routes, and invents texts that match them.

use std::cell::OnceCell;

use regex::bytes::{Regex, RegexBuilder};
use regex_syntax::ParserBuilder;
use regex_syntax::hir::{Class, Hir, HirKind, Look};

/// Nested repetitions could otherwise ask for gigabytes.
const MAX_EXAMPLE_BYTES: usize = 1024;
/// The characters that stand for a class, the most ordinary first.
const PREFERRED: &[u8] = b"a1bcdefghijklmnopqrstuvwxyz234567890ABCDEFGHIJKLMNOPQRSTUVWXYZ-_/.";

/// The fixed texts that every match of a pattern contains. `^/v\d+/orders` has the start `/v` and
/// the inner text `/orders`.
#[derive(Debug, Default)]
pub struct Literals {
    pub start: Vec<u8>,
    pub inner: Vec<Vec<u8>>,
}

#[derive(Clone, Debug)]
enum Compiled {
    Regex(Regex),
    /// The pattern has syntax that only Kong's PCRE knows, such as a lookahead.
    Unsupported,
}

#[derive(Clone, Debug)]
pub struct Pattern {
    text: String,
    /// Filled at the first use.
    compiled: OnceCell<Compiled>,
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

    /// Turns `^/a|/b` into a pattern in which `/b` must be at the start too.
    pub fn anchor_alternatives(&mut self) {
        let is_unanchored = |tree: Hir| !tree.properties().look_set_prefix().contains(Look::Start);
        if self.text.contains('|') && self.parse().is_some_and(is_unanchored) {
            *self = Self::new(format!("^(?:{})", self.text));
        }
    }

    /// Whether `value` matches; `None` if only Kong can tell.
    pub fn matches(&self, value: &str) -> Option<bool> {
        // The fast path: a compiled pattern needs no test of its prefix.
        if let Some(Compiled::Regex(regex)) = self.compiled.get()
            && value.is_ascii()
        {
            return Some(regex.is_match(value.as_bytes()));
        }
        // A gateway may have thousands of patterns. This rules out most without compiling them.
        if !value.starts_with(self.literal_prefix()) {
            return Some(false);
        }
        match self.compiled.get_or_init(|| Self::compile(&self.text)) {
            Compiled::Unsupported => None,
            // Kong's routers disagree on whether they match bytes or characters.
            Compiled::Regex(_) if !value.is_ascii() => None,
            Compiled::Regex(regex) => Some(regex.is_match(value.as_bytes())),
        }
    }

    fn compile(pattern: &str) -> Compiled {
        match RegexBuilder::new(pattern).unicode(false).build() {
            Ok(regex) => Compiled::Regex(regex),
            Err(_) => Compiled::Unsupported,
        }
    }

    /// A text with which every match begins; it may be empty. This needs no parser.
    fn literal_prefix(&self) -> &str {
        let Some(anchored) = self.text.strip_prefix('^') else {
            return "";
        };
        // Another alternative may begin differently, as in `^/a|/b`.
        if anchored.contains('|') {
            return "";
        }
        let rest =
            anchored.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || "/-_".contains(c));
        let mut length = anchored.len() - rest.len();
        // A quantifier can make the last character optional, as in `/items?`.
        if rest.starts_with(['?', '*', '{']) {
            length = length.saturating_sub(1);
        }
        &anchored[..length]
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
        let mut follows_start_anchor = false;
        for part in list_sequence(&tree) {
            match part {
                HirKind::Literal(text) if follows_start_anchor => literals.start = text.0.to_vec(),
                HirKind::Literal(text) => literals.inner.push(text.0.to_vec()),
                _ => {}
            }
            follows_start_anchor = matches!(part, HirKind::Look(Look::Start));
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
            let count = match repetition.max {
                Some(_) => repetition.min as usize,
                // Repeat `*` once rather than never: `/a/.*/b` would give `/a//b`, which Kong
                // normalizes to a path that does not match.
                None => repetition.min.max(1) as usize,
            };
            let once = example_of(&repetition.sub)?;
            (once.len().saturating_mul(count) <= MAX_EXAMPLE_BYTES).then(|| once.repeat(count))
        }
    }
}

/// Chooses a printable character of a class such as `[^/]`.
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
