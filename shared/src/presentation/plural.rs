//! Makes nouns and verbs agree with a number. Every text that counts something uses this.
//!
//! A text that `apply` writes must not change within a [feature level](crate::level), so neither may the result for its words.

use std::fmt::Display;

/// `1 copy`, `2 copies`, `0 old workers`. The last word of `singular` changes.
pub fn count(number: impl Display, singular: &str) -> String {
    format!("{number} {}", noun(&number, singular))
}

/// The noun without its number.
pub fn noun(number: impl Display, singular: &str) -> String {
    let consonant_y = singular
        .strip_suffix('y')
        .filter(|stem| !stem.ends_with(['a', 'e', 'o', 'u']));
    match consonant_y {
        _ if is_one(number) => singular.to_owned(),
        Some(stem) => format!("{stem}ies"),
        None if ["s", "x", "ch", "sh"]
            .iter()
            .any(|end| singular.ends_with(end)) =>
        {
            format!("{singular}es")
        }
        None => format!("{singular}s"),
    }
}

/// The form of a verb after so many things. `plural` is the form for several: `are`, `have`, `run`.
pub fn verb(number: impl Display, plural: &str) -> String {
    match plural {
        _ if !is_one(number) => plural.to_owned(),
        "are" => "is".to_owned(),
        "were" => "was".to_owned(),
        "have" => "has".to_owned(),
        "do" | "go" => format!("{plural}es"),
        // Regular verbs get the ending of a plural noun.
        _ => noun(2, plural),
    }
}

/// Takes every type of integer, and the references that templates pass.
fn is_one(number: impl Display) -> bool {
    number.to_string() == "1"
}

#[cfg(test)]
mod tests {
    use super::{count, verb};

    #[test]
    fn nouns_agree_with_their_number() {
        for (one, many) in [
            ("old worker", "old workers"),
            ("copy", "copies"),
            ("key", "keys"),
            ("batch", "batches"),
        ] {
            assert_eq!(count(1, one), format!("1 {one}"));
            assert_eq!(
                [count(0, one), count(21, one)],
                [format!("0 {many}"), format!("21 {many}")]
            );
        }
    }

    #[test]
    fn verbs_agree_with_their_number() {
        for (one, many) in [
            ("is", "are"),
            ("has", "have"),
            ("does", "do"),
            ("runs", "run"),
            ("tries", "try"),
        ] {
            assert_eq!(
                [verb(1, many), verb(0, many), verb(2, many)],
                [one, many, many]
            );
        }
    }
}
