//! Makes nouns and verbs agree with a number. Every text that counts something uses this.
//!
//! The replicated state machine stores some of these texts, and all members must store the same.
//! So the result for its words must not change within a [format](crate::format).

use std::fmt::Display;

/// `1 copy`, `2 copies`, `0 old workers`. The last word of `singular` changes.
pub fn count(number: impl Display, singular: &str) -> String {
    format!("{number} {}", noun(&number, singular))
}

/// The noun without its number.
pub fn noun(number: impl Display, singular: &str) -> String {
    if is_one(number) {
        singular.to_owned()
    } else {
        add_s(singular)
    }
}

/// Adds the ending of a plural noun or a singular verb: `nodes`, `copies`, `matches`.
fn add_s(word: &str) -> String {
    if let Some(stem) = word.strip_suffix('y')
        && !stem.ends_with(['a', 'e', 'o', 'u'])
    {
        format!("{stem}ies")
    } else if ["s", "x", "ch", "sh"].iter().any(|end| word.ends_with(end)) {
        format!("{word}es")
    } else {
        format!("{word}s")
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
        _ => add_s(plural),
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
            assert_eq!(count(0, one), format!("0 {many}"));
            assert_eq!(count(21, one), format!("21 {many}"));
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
            assert_eq!(verb(1, many), one);
            assert_eq!(verb(0, many), many);
            assert_eq!(verb(2, many), many);
        }
    }
}
