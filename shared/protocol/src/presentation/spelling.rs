//! Suggests the name that an unknown one may mean.
//!
//! The name is already known to be wrong, so the rules are generous. The linter and the doctor
//! have stricter rules of their own, because they report a name only for its similarity.

use std::collections::BTreeSet;

const MAX_SUGGESTIONS: usize = 3;
/// A name may have one typo for so many characters, and at least one.
const CHARS_PER_TYPO: usize = 3;
const MAX_TYPOS: usize = 3;
/// The shortest text that matches as a part of a name. A shorter one occurs in too many names.
const MIN_PART: usize = 3;
/// A longer text is no misspelt name, and a comparison takes quadratic time.
const MAX_BYTES: usize = 256;

/// How two names differ, the likeliest mistake first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Difference {
    Typos(usize),
    /// One name contains the other, as `production` contains `prod`.
    Part,
}

/// The end of a message about the unknown name `written`: "; did you mean a or b?". Empty if
/// [`find_similar`] finds nothing.
pub fn did_you_mean(written: &str, names: impl IntoIterator<Item: AsRef<str>>) -> String {
    match find_similar(written, names).as_slice() {
        [] => String::new(),
        [only] => format!("; did you mean {only}?"),
        [others @ .., last] => format!("; did you mean {} or {last}?", others.join(", ")),
    }
}

/// The closest of `names`; several if they are equally close. Empty if `written` is one of them.
pub fn find_similar(written: &str, names: impl IntoIterator<Item: AsRef<str>>) -> Vec<String> {
    if written.is_empty() || written.len() > MAX_BYTES {
        return Vec::new();
    }
    let normal = normalize(written);
    let mut ranking = BTreeSet::new();
    for name in names {
        let name = name.as_ref();
        if name == written {
            return Vec::new();
        }
        // Others choose some names, such as those of consumers, and a terminal will print them.
        let is_printable = !name.is_empty() && !name.contains(char::is_control);
        if is_printable && let Some(difference) = compare(&normal, &normalize(name)) {
            ranking.insert((difference, name.to_owned()));
        }
    }
    let best = ranking.first().map(|(difference, _)| *difference);
    ranking
        .into_iter()
        .take_while(|(difference, _)| Some(*difference) == best)
        .take(MAX_SUGGESTIONS)
        .map(|(_, name)| name)
        .collect()
}

fn compare(written: &str, name: &str) -> Option<Difference> {
    let limit = (name.len() / CHARS_PER_TYPO).clamp(1, MAX_TYPOS);
    // A shortcut: each extra character is a typo, so very different lengths need no comparison.
    if written.chars().count().abs_diff(name.chars().count()) <= limit {
        let typos = strsim::osa_distance(written, name);
        // Names without anything in common, such as the member ids 1 and 7, are not similar.
        if typos <= limit && typos < written.len().max(name.len()) {
            return Some(Difference::Typos(typos));
        }
    }
    let is_shortened = written.len() >= MIN_PART && name.contains(written);
    // Only a whole word counts here: `oracle` does not mean `acl`.
    let is_extended =
        name.len() >= MIN_PART && format!("-{written}-").contains(&format!("-{name}-"));
    (is_shortened || is_extended).then_some(Difference::Part)
}

/// Letter case and the kind of separator do not count as typos.
fn normalize(name: &str) -> String {
    name.trim().to_lowercase().replace(['_', ' '], "-")
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMES: [&str; 7] = [
        "acl",
        "edge-1",
        "edge-2",
        "production",
        "rate-limiting",
        "be\nll",
        "",
    ];

    #[test]
    fn typos_and_parts_lead_to_the_closest_names() {
        for (written, meant) in [
            ("alc", "acl"),
            ("Rate_Limiting", "rate-limiting"),
            ("ratelimitng", "rate-limiting"),
            ("prod", "production"),
            ("kong-plugin-acl", "acl"),
            ("egde-2", "edge-2"),
            ("edge-3", "edge-1 or edge-2"),
        ] {
            assert_eq!(
                did_you_mean(written, NAMES),
                format!("; did you mean {meant}?")
            );
        }
    }

    #[test]
    fn a_known_or_unrelated_name_gets_no_suggestion() {
        assert_eq!(did_you_mean("7", ["1", "2"]), "");
        for written in ["edge-1", "oracle", "x", "", "bell"] {
            assert_eq!(did_you_mean(written, NAMES), "", "{written}");
        }
    }
}
