//! The version of Kong that this process simulates. The name of the executable selects it, such as
//! `kong-2.8.5`; `kong` alone means the newest version. It never changes while a process runs, so
//! it is global.

use std::fmt;
use std::sync::OnceLock;

/// A version of Kong.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StandInVersion {
    pub major: u16,
    pub minor: u16,
    pub patch: u16,
    /// The fourth number, which only Kong Enterprise has.
    pub build: Option<u16>,
}

/// The version of the real Kong whose recorded behaviour the stand-in follows.
const NEWEST: StandInVersion = StandInVersion::new(3, 9, 1, None);

static SIMULATED: OnceLock<StandInVersion> = OnceLock::new();

impl StandInVersion {
    const fn new(major: u16, minor: u16, patch: u16, build: Option<u16>) -> Self {
        Self {
            major,
            minor,
            patch,
            build,
        }
    }

    /// The version for the name of an executable; `None` if the executable is not called `kong`.
    pub fn of_executable(name: &str) -> Option<Self> {
        let rest = name.strip_prefix("kong")?;
        if rest.is_empty() {
            return Some(NEWEST);
        }
        let numbers = rest
            .strip_prefix('-')?
            .split('.')
            .map(|number| number.parse().ok())
            .collect::<Option<Vec<u16>>>()?;
        match numbers[..] {
            [major, minor] => Some(Self::new(major, minor, 0, None)),
            [major, minor, patch] => Some(Self::new(major, minor, patch, None)),
            [major, minor, patch, build] => Some(Self::new(major, minor, patch, Some(build))),
            _ => None,
        }
    }

    /// As `MMMmmmppp`, which Kong's PDK calls the version number.
    pub fn number(self) -> u32 {
        u32::from(self.major) * 1_000_000 + u32::from(self.minor) * 1000 + u32::from(self.patch)
    }
}

impl fmt::Display for StandInVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)?;
        self.build.map_or(Ok(()), |build| write!(f, ".{build}"))
    }
}

/// Sets the version that this process simulates.
pub fn set_simulated(version: StandInVersion) {
    // Once set, it stays.
    let _ = SIMULATED.set(version);
}

/// The version that this process simulates.
pub fn simulated() -> StandInVersion {
    SIMULATED.get().copied().unwrap_or(NEWEST)
}

/// Whether the simulated version is this one or a later one.
pub fn is_at_least(major: u16, minor: u16, patch: u16) -> bool {
    simulated() >= StandInVersion::new(major, minor, patch, None)
}

/// Whether the simulated version is one of Kong Enterprise.
pub fn is_enterprise() -> bool {
    simulated().build.is_some()
}

/// Whether the version is older than 0.9, which has another command line and a YAML file.
pub fn is_before_0_9() -> bool {
    !is_at_least(0, 9, 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_executables_name_says_which_kong_it_is() {
        for (name, version) in [
            ("kong", Some(NEWEST)),
            ("kong-2.8.5", Some(StandInVersion::new(2, 8, 5, None))),
            ("kong-0.14", Some(StandInVersion::new(0, 14, 0, None))),
            ("kong-x", None),
            (
                "kong-3.4.3.29",
                Some(StandInVersion::new(3, 4, 3, Some(29))),
            ),
            ("kong-1.2.3.4.5", None),
            ("kongx", None),
            ("kctl", None),
        ] {
            assert_eq!(StandInVersion::of_executable(name), version, "{name}");
        }
    }
}
