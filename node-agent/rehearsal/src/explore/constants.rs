//! Collects the strings and numbers in the Lua code of both releases, to try them as inputs: code
//! such as `if role == "admin"` suggests a request with the value `admin`. The constants that are
//! most likely to make a request reach a changed line come first.

use std::collections::{BTreeMap, BTreeSet};

use super::configured::list_secrets;
use super::lua_pattern::{invent_match, invent_prefix};
use super::observation::CodeLine;
use super::sizes::Size;
use super::text::{Text, TextContent, list_neighbours};
use crate::compare::find_changed_lines;
use crate::plan::RehearsalPlan;
use crate::run::{Constant, Run};

/// Longer constants are messages or templates.
const MAX_BYTES: usize = 80;
/// A constant within this many lines of a change may be in the condition that guards the change.
const NEARBY_LINES: u32 = 3;
/// The most numbers that are tried as a limit on the body's length. Each costs four large bodies.
const MAX_SIZES: usize = 2;
/// Smaller constants are seldom limits on the length of a body.
const MIN_BODY_LIMIT: usize = 64;
/// The most values for one request. Its variants (edited copies) cannot try more anyway.
const MAX_RANKED: usize = 60;
/// The most texts invented to match the code's Lua patterns. They are tried before most other
/// values, so they must be few.
const MAX_MATCHES: usize = 4;

/// One constant, with the values that derive from it.
#[derive(Debug)]
struct Entry {
    line: CodeLine,
    /// Constants with a lower penalty are tried first: 0 in a changed line, 1 near one, and 2
    /// elsewhere. An HTTP status gets 2 more.
    penalty: u8,
    values: Vec<Text>,
    /// The constant is a Lua pattern, and the first of `values` matches it.
    is_pattern: bool,
    /// See [`derive_prefix`].
    prefix: Option<String>,
    /// Set if the constant is a number that may limit the length of a body.
    size: Option<Size>,
}

#[derive(Debug, Default)]
pub struct Constants {
    entries: Vec<Entry>,
    /// The text of all the plugin's files in both releases, joined.
    pub code: String,
}

/// The constants for the variants of one request, the most promising first.
#[derive(Debug, Default)]
pub struct RankedConstants {
    pub values: Vec<Text>,
    /// Words that may precede a value, such as `Token `.
    pub prefixes: Vec<String>,
    /// For each Lua pattern, an invented text that matches it.
    pub matches: Vec<Text>,
    /// Numbers that may limit the length of a body.
    pub sizes: Vec<Size>,
}

impl Constants {
    /// `runs` are the rehearsal's records of the former and the new release, with their code.
    pub fn collect(plan: &RehearsalPlan, plugin: &str, runs: [&Run; 2]) -> Self {
        let secrets = list_secrets(plan);
        let mut constants = Self::default();
        let [former, new] = runs;
        // A `CodeLine` numbers the former release 0, and the new one 1.
        for (release, run, other) in [(0, former, new), (1, new, former)] {
            let mut changes = find_changed_lines(other, run, plugin);
            let files = run.sources.get(plugin).into_iter().flatten();
            for (file, (name, source)) in files.enumerate() {
                constants.code.push_str(&source.text);
                // A schema's constants describe fields, and the configuration has their values.
                if name.ends_with("schema.lua") {
                    continue;
                }
                let changed = changes.remove(name).unwrap_or_default();
                let in_file = source.constants.iter();
                for constant in in_file.filter(|constant| may_be_input(constant)) {
                    let line = CodeLine {
                        release,
                        file,
                        number: constant.line,
                    };
                    let entry = Entry::new(&constant.text, line, &changed);
                    constants.entries.push(entry.mark_secrets(&secrets));
                }
            }
        }
        // Sort for a repeatable result: LuaJIT lists the constants of a table in any order.
        constants
            .entries
            .sort_by(|one, other| (one.line, &one.values).cmp(&(other.line, &other.values)));
        constants
    }

    /// Prefers constants near a change, and in the lines that the request `ran`.
    pub fn rank(&self, ran: &BTreeSet<CodeLine>) -> RankedConstants {
        let mut entries = Vec::from_iter(&self.entries);
        entries.sort_by_cached_key(|entry| entry.penalty_for(ran));
        let mut ranked = RankedConstants::default();
        for entry in entries {
            if entry.is_pattern && ranked.matches.len() < MAX_MATCHES {
                extend_distinct(&mut ranked.matches, entry.values.first().cloned());
            }
            if ranked.sizes.len() < MAX_SIZES {
                extend_distinct(&mut ranked.sizes, entry.size.clone());
            }
            if ranked.values.len() < MAX_RANKED {
                extend_distinct(&mut ranked.values, entry.values.iter().cloned());
                extend_distinct(&mut ranked.prefixes, entry.prefix.clone());
            }
        }
        ranked
    }
}

impl Entry {
    fn new(text: &str, line: CodeLine, changed: &BTreeSet<u32>) -> Self {
        let nearby = line.number.saturating_sub(NEARBY_LINES)..=line.number + NEARBY_LINES;
        let is_changed = changed.contains(&line.number);
        let is_near_change = changed.range(nearby).next().is_some();
        let distance_penalty = u8::from(!is_changed) + u8::from(!is_near_change);
        // Such a number is usually a status that the plugin sends, and not an input that it tests.
        let is_status = matches!(text.parse::<u16>(), Ok(200..=204 | 400..=504));
        let may_be_limit = is_changed || !is_status;
        Self {
            line,
            penalty: distance_penalty + 2 * u8::from(is_status),
            values: derive_values(text, may_be_limit),
            is_pattern: invent_match(text).is_some_and(|example| is_printable(&example)),
            prefix: derive_prefix(text),
            size: parse_size(text).filter(|size| !is_status && size.number >= MIN_BODY_LIMIT),
        }
    }

    /// Marks the values that equal a text of the configuration, so that no report quotes them. That
    /// happens with a default value, for example.
    fn mark_secrets(mut self, secrets: &BTreeMap<String, String>) -> Self {
        for text in self.values.iter_mut().filter(|text| !text.is_number()) {
            let value = text.spell(None);
            if let Some(source) = secrets.get(&value).cloned() {
                *text = TextContent::Secret { source, value }.into();
            }
        }
        self
    }

    /// The penalty for one request. It is higher if the request has not run the constant's line.
    fn penalty_for(&self, ran: &BTreeSet<CodeLine>) -> u8 {
        self.penalty + 2 * u8::from(!ran.contains(&self.line))
    }
}

pub fn extend_distinct<T: PartialEq>(list: &mut Vec<T>, items: impl IntoIterator<Item = T>) {
    for item in items {
        if !list.contains(&item) {
            list.push(item);
        }
    }
}

fn may_be_input(constant: &Constant) -> bool {
    let text = &constant.text;
    let is_sentence = text.split_whitespace().count() > 2;
    (1..=MAX_BYTES).contains(&text.len()) && is_printable(text) && !is_sentence
}

pub fn is_printable(text: &str) -> bool {
    text.bytes().all(|byte| matches!(byte, b' '..=b'~'))
}

fn parse_size(text: &str) -> Option<Size> {
    let number = text.parse().ok()?;
    Some(Size {
        number,
        // The number is from the code, not from a field of the configuration.
        source: None,
    })
}

/// The constant, and a match if it is a pattern. A number that may be a limit also gives the
/// numbers next to it, a text of that length, and one that is a character longer.
fn derive_values(text: &str, may_be_limit: bool) -> Vec<Text> {
    let mut values = Vec::from_iter(invent_match(text).filter(|example| is_printable(example)));
    // An anchored pattern is useful only through its match.
    if !text.starts_with('^') {
        values.push(text.to_owned());
    }
    let mut lengths = Vec::new();
    if may_be_limit {
        values.extend(list_neighbours(text).into_iter().flatten());
        lengths.extend(parse_size(text).iter().flat_map(Size::list_values));
    }
    values
        .into_iter()
        .map(|value| Text::from(TextContent::Constant(value)))
        .chain(lengths)
        .collect()
}

/// Finds a word with a separator that may precede a value, such as `Token ` or `key=`.
fn derive_prefix(text: &str) -> Option<String> {
    let prefix = invent_prefix(text)
        .or_else(|| invent_match(text))
        .unwrap_or_else(|| text.to_owned());
    // Many patterns allow spaces before a word such as `Bearer`.
    let prefix = prefix.trim_start().to_owned();
    let word = prefix.strip_suffix([' ', '=', ':', '-', '_', '/'])?;
    let is_word = word.ends_with(|last: char| last.is_ascii_alphanumeric()) && !word.contains(' ');
    (is_word && is_printable(word)).then_some(prefix)
}
