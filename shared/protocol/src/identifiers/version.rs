//! Reads versions of Kong, and compares those of plugins: SemVer, then the revision of a rock.

use std::cmp::Ordering;

/// The numbers with which a version of Kong begins: `3.4.3.5` of `3.4.3.5-enterprise-edition`.
pub fn kong_numbers(version: &str) -> &str {
    version
        .split(|c: char| !c.is_ascii_digit() && c != '.')
        .next()
        .unwrap_or_default()
}

/// The major and minor number of a version of Kong.
pub fn kong_major_minor(version: &str) -> Option<(u16, u16)> {
    let mut numbers = kong_numbers(version)
        .split('.')
        .map(|number| number.parse().ok());
    Some((numbers.next()??, numbers.next()??))
}

/// Compares two versions of a plugin. `None` if one of them has no numbers where SemVer needs them,
/// or was generated for a plugin without a version (`0.0.0-ab12cd34`).
///
/// `1.2.0` and `1.2.0-1` differ by the revision only; `1.2.0-rc.1` and `1.2.0-rc.1-2` are before
/// both.
pub fn compare(a: &str, b: &str) -> Option<Ordering> {
    let a = ParsedVersion::parse(a)?;
    let b = ParsedVersion::parse(b)?;
    Some(
        compare_numbers(&a.numbers, &b.numbers)
            .then_with(|| compare_prereleases(a.prerelease, b.prerelease))
            .then(a.revision.cmp(&b.revision)),
    )
}

/// Missing numbers count as 0, so `1.2` equals `1.2.0`.
fn compare_numbers(a: &[u64], b: &[u64]) -> Ordering {
    (0..a.len().max(b.len()))
        .map(|i| a.get(i).unwrap_or(&0).cmp(b.get(i).unwrap_or(&0)))
        .find(|order| order.is_ne())
        .unwrap_or(Ordering::Equal)
}

struct ParsedVersion<'a> {
    numbers: Vec<u64>,
    /// The pre-release part, e.g. `rc.1`.
    prerelease: Option<&'a str>,
    revision: u64,
}

impl<'a> ParsedVersion<'a> {
    fn parse(version: &'a str) -> Option<Self> {
        let version = version.trim_prefix('v');
        if version.starts_with("0.0.0-") {
            return None;
        }
        // The form is NUMBERS[-PRERELEASE][-REVISION][+BUILD]. The build does not affect the order.
        let without_build = version.split('+').next()?;
        let (without_revision, revision) = split_revision(without_build);
        let (numbers, prerelease) = match without_revision.split_once('-') {
            Some((numbers, prerelease)) => (numbers, Some(prerelease)),
            None => (without_revision, None),
        };
        let numbers = numbers
            .split('.')
            .map(|part| part.parse().ok())
            .collect::<Option<Vec<u64>>>()?;
        Some(Self {
            numbers,
            prerelease,
            revision,
        })
    }
}

/// Splits off the LuaRocks revision, a number after the last `-`. Without one, the revision is 0.
fn split_revision(version: &str) -> (&str, u64) {
    if let Some((before, suffix)) = version.rsplit_once('-')
        && let Ok(revision) = suffix.parse()
    {
        return (before, revision);
    }
    (version, 0)
}

/// Compares pre-release parts like SemVer: identifier by identifier, numbers before words, fewer
/// before more.
fn compare_prereleases(a: Option<&str>, b: Option<&str>) -> Ordering {
    match (a, b) {
        (Some(a), Some(b)) => a
            .split('.')
            .map(Identifier::parse)
            .cmp(b.split('.').map(Identifier::parse)),
        // A pre-release comes before its release.
        (Some(_), None) => Ordering::Less,
        (None, Some(_)) => Ordering::Greater,
        (None, None) => Ordering::Equal,
    }
}

/// One dot-separated part of a pre-release. The derived order puts numbers before words.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Identifier<'a> {
    Number(u64),
    Word(&'a str),
}

impl<'a> Identifier<'a> {
    fn parse(text: &'a str) -> Self {
        text.parse().map_or(Self::Word(text), Self::Number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_sort_by_semver_then_revision() {
        let order = [
            "0.9",
            "1.0.0-alpha",
            "1.0.0-alpha.1",
            "1.0.0-alpha.beta",
            "1.0.0-beta.2",
            "1.0.0-beta.11",
            "1.0.0-rc.1",
            "1.0.0-rc.1-2",
            "1.0.0",
            "1.0.0-1",
            "1.0.0-2",
            "1.0.0-10",
            "1.0.1",
            "1.9.0",
            "1.10.0",
            "v2",
        ];
        for (n, a) in order.iter().enumerate() {
            for (m, b) in order.iter().enumerate() {
                assert_eq!(compare(a, b), Some(n.cmp(&m)), "{a} {b}");
            }
        }
        assert_eq!(compare("1.2", "1.2.0+build"), Some(Ordering::Equal));
    }

    #[test]
    fn non_numeric_and_generated_versions_are_not_comparable() {
        for version in ["scm", "", "1.x", "0.0.0-ab12cd34", "scm-1"] {
            assert_eq!(compare(version, "1.0.0"), None, "{version}");
            assert_eq!(compare("1.0.0", version), None, "{version}");
        }
    }
}
