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
pub fn kong_line(version: &str) -> Option<(u16, u16)> {
    let mut numbers = kong_numbers(version)
        .split('.')
        .map(|number| number.parse().ok());
    Some((numbers.next()??, numbers.next()??))
}

/// `None` when the two cannot be compared: one of them has no numbers where SemVer needs them, or was generated for a
/// plugin without a version (`0.0.0-ab12cd34`).
///
/// `1.2.0` and `1.2.0-1` differ by the revision only; `1.2.0-rc.1` and `1.2.0-rc.1-2` are before both.
pub fn compare(a: &str, b: &str) -> Option<Ordering> {
    let a = Parts::of(a)?;
    let b = Parts::of(b)?;
    let most = a.numbers.len().max(b.numbers.len());
    let at = |numbers: &[u64], n: usize| numbers.get(n).copied().unwrap_or(0);
    let numbers = (0..most)
        .map(|n| at(&a.numbers, n).cmp(&at(&b.numbers, n)))
        .find(|o| o.is_ne());
    let numbers = numbers.unwrap_or(Ordering::Equal);
    Some(
        numbers
            .then_with(|| pre(a.pre, b.pre))
            .then(a.revision.cmp(&b.revision)),
    )
}

struct Parts<'a> {
    numbers: Vec<u64>,
    /// The pre-release part, e.g. `rc.1`.
    pre: Option<&'a str>,
    revision: u64,
}

impl<'a> Parts<'a> {
    fn of(version: &'a str) -> Option<Self> {
        let version = version.strip_prefix('v').unwrap_or(version);
        if version.starts_with("0.0.0-") {
            return None;
        }
        let version = version.split('+').next()?;
        let (core, rest) = version
            .split_once('-')
            .map_or((version, None), |(core, rest)| (core, Some(rest)));
        let numbers = core
            .split('.')
            .map(|part| part.parse().ok())
            .collect::<Option<Vec<u64>>>()?;
        let Some(rest) = rest else {
            return Some(Self {
                numbers,
                pre: None,
                revision: 0,
            });
        };
        let (pre, last) = rest
            .rsplit_once('-')
            .map_or((None, rest), |(pre, last)| (Some(pre), last));
        Some(match last.parse() {
            Ok(revision) => Self {
                numbers,
                pre,
                revision,
            },
            Err(_) => Self {
                numbers,
                pre: Some(rest),
                revision: 0,
            },
        })
    }
}

/// Compares pre-release parts like SemVer: identifier by identifier, numbers before words, fewer before more.
fn pre(a: Option<&str>, b: Option<&str>) -> Ordering {
    let (Some(a), Some(b)) = (a, b) else {
        return b.is_some().cmp(&a.is_some());
    };
    let key = |part: &str| match part.parse::<u64>() {
        Ok(number) => (0, number, String::new()),
        Err(_) => (1, 0, part.to_owned()),
    };
    a.split('.').map(key).cmp(b.split('.').map(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_in_this_order() {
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
        for odd in ["scm", "", "1.x", "0.0.0-ab12cd34", "scm-1"] {
            assert_eq!(compare(odd, "1.0.0"), None, "{odd}");
            assert_eq!(compare("1.0.0", odd), None, "{odd}");
        }
    }
}
