//! Parses the answer of `kong version`.

use std::fmt;

use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use kctl_protocol::version::kong_numbers;

/// Newest major version whose files and answers are known.
const NEWEST_MAJOR: u16 = 3;
/// Kong 0.15 was followed by 1.0.
const LAST_MINOR_BEFORE_1: u16 = 15;
/// An error quotes at most this much of the answer.
const MAX_QUOTED_CHARS: usize = 80;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KongVersion {
    major: u16,
    minor: u16,
    patch: u16,
    /// The fourth number of Kong Enterprise.
    build: Option<u16>,
}

impl KongVersion {
    pub const fn new(major: u16, minor: u16, patch: u16) -> Self {
        Self {
            major,
            minor,
            patch,
            build: None,
        }
    }

    /// Major and minor number.
    pub const fn major_minor(self) -> (u16, u16) {
        (self.major, self.minor)
    }

    pub const fn is_enterprise(self) -> bool {
        self.build.is_some()
    }

    /// The open-source version that this one builds on.
    pub const fn core(self) -> Self {
        Self::new(self.major, self.minor, self.patch)
    }

    /// `3.9.1`, `Kong version: 0.8.3`, `Kong Enterprise 2.8.1.4`, `3.4.3.1-enterprise-edition`,
    /// `2.8`. A missing patch level is 0, what follows the numbers does not matter.
    ///
    /// # Errors
    /// `KONG_VERSION_UNKNOWN`, `KONG_VERSION_UNSUPPORTED`.
    pub fn parse(answer: &str) -> Result<Self, Failure> {
        let excerpt: String = answer
            .trim()
            .chars()
            .filter(|c| !c.is_control())
            .take(MAX_QUOTED_CHARS)
            .collect();
        let unknown = |why: &str| {
            Failure::new(
                Code::KONG_VERSION_UNKNOWN,
                format!("{excerpt:?} is not a known version of Kong: {why}"),
            )
        };

        let start = find_first_number(answer).ok_or_else(|| unknown("it has no number"))?;
        let version = Self::from_numbers(kong_numbers(&answer[start..]))
            .ok_or_else(|| unknown("it needs at least two numbers, as in 3.9"))?;

        // Before it took Kong's own numbers, the Enterprise edition counted 0.29 to 0.36.
        if version.major == 0 && version.minor > LAST_MINOR_BEFORE_1 {
            let message = format!(
                "{excerpt:?} is an Enterprise edition older than 1.3, which kctl does not support"
            );
            return Err(Failure::new(Code::KONG_VERSION_UNSUPPORTED, message));
        }
        if version.major > NEWEST_MAJOR {
            return Err(unknown("it is newer than this program; upgrade kctl"));
        }
        Ok(version)
    }

    /// Parses two to four numbers with dots between them.
    fn from_numbers(text: &str) -> Option<Self> {
        let mut numbers = text.trim_end_matches('.').split('.');
        Some(Self {
            major: numbers.next()?.parse().ok()?,
            minor: numbers.next()?.parse().ok()?,
            patch: numbers.next().unwrap_or("0").parse().ok()?,
            build: numbers.next().and_then(|build| build.parse().ok()),
        })
    }
}

/// The position of the first digit that is not in the middle of a word or a number.
fn find_first_number(text: &str) -> Option<usize> {
    text.match_indices(|c: char| c.is_ascii_digit())
        .map(|(at, _)| at)
        .find(|at| !text[..*at].ends_with(|c: char| c.is_ascii_alphanumeric() || c == '.'))
}

impl fmt::Display for KongVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)?;
        self.build.map_or(Ok(()), |build| write!(f, ".{build}"))
    }
}
