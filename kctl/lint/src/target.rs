//! The version of Kong that a plugin is checked for.
//!
//! A [`KnownKong`] lists the modules and bundled plugins of one release line, such as 3.9.

use kctl_package::KnownKong;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;
use serde::{Deserialize, Serialize};

/// Each major version with its newest known minor version, which `3.x` or `3` stands for.
const NEWEST_MINORS: [(u32, u32); 4] = [(0, 14), (1, 5), (2, 8), (3, 9)];

/// A minor version of Kong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KongTarget {
    pub major: u32,
    pub minor: u32,
}

impl Default for KongTarget {
    fn default() -> Self {
        Self::from(&KnownKong::of_line(KnownKong::NEWEST))
    }
}

impl KongTarget {
    /// `3.9`, `3.9.1`, `3.x`, `3`.
    ///
    /// # Errors
    /// A message for the command line.
    pub fn parse(text: &str) -> Result<Self, String> {
        let invalid = || format!("{text:?} is not a version of Kong such as 3.9, 2.8 or 3.x");
        let mut parts = text
            .trim_start_matches('v')
            .trim_end_matches("-enterprise-edition")
            .split('.');
        let major = parts
            .next()
            .and_then(|part| part.parse().ok())
            .ok_or_else(invalid)?;
        let minor = match parts.next() {
            None | Some("x") => find_newest_minor(major).ok_or_else(invalid)?,
            Some(part) => parse_minor(part).ok_or_else(invalid)?,
        };
        // Further parts, such as the patch version, are checked but not kept.
        if parts.all(is_number_or_x) {
            Ok(Self { major, minor })
        } else {
            Err(invalid())
        }
    }

    /// Checks that this version of Kong has no plugin of that name.
    ///
    /// # Errors
    /// `PLUGIN_BUNDLED`.
    pub fn ensure_not_bundled(self, plugin: &PluginName) -> Result<(), Fault> {
        if !KnownKong::from(self).bundles(plugin.as_str()) {
            return Ok(());
        }
        let message = format!("{plugin} is a plugin that comes with Kong {self}");
        Err(Fault::new(Code::PLUGIN_BUNDLED, message)
            .hint("rename the plugin's directory, or pass the version of your Kong with --kong"))
    }

    /// The version as a number that can be compared: 3.9 is 309.
    pub fn number(self) -> u32 {
        self.major * 100 + self.minor
    }
}

fn find_newest_minor(major: u32) -> Option<u32> {
    NEWEST_MINORS
        .iter()
        .find(|(known_major, _)| *known_major == major)
        .map(|(_, minor)| *minor)
}

/// Accepts 0 to 99, because [`KongTarget::number`] has two digits for the minor version.
fn parse_minor(part: &str) -> Option<u32> {
    let minor: u32 = part.parse().ok()?;
    (minor < 100).then_some(minor)
}

fn is_number_or_x(part: &str) -> bool {
    part == "x" || (!part.is_empty() && part.bytes().all(|b| b.is_ascii_digit()))
}

impl From<KongTarget> for KnownKong {
    fn from(target: KongTarget) -> Self {
        let number = |n: u32| u16::try_from(n).unwrap_or(u16::MAX);
        Self::of_line((number(target.major), number(target.minor)))
    }
}

impl From<&KnownKong> for KongTarget {
    fn from(kong: &KnownKong) -> Self {
        let (major, minor) = kong.line;
        Self {
            major: major.into(),
            minor: minor.into(),
        }
    }
}

impl std::fmt::Display for KongTarget {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}", self.major, self.minor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_parsed_in_all_usual_forms() {
        for (text, number) in [
            ("3.9", 309),
            ("3.9.1", 309),
            ("3.x", 309),
            ("2", 208),
            ("0.14", 14),
            ("v2.1.x", 201),
        ] {
            assert_eq!(
                KongTarget::parse(text).map(KongTarget::number),
                Ok(number),
                "{text}"
            );
        }
        for text in ["", "x", "3.", "3.a", "3.9.b", "7.x", "-1.0"] {
            assert!(KongTarget::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn bundled_names_depend_on_the_version() {
        for (name, kong, is_free) in [
            ("redirect", "3.8", true),
            ("redirect", "3.9", false),
            ("ai-proxy", "3.4", true),
            ("ai-proxy", "3.x", false),
            ("mine", "3.x", true),
        ] {
            let plugin = PluginName::parse(name).unwrap();
            assert_eq!(
                KongTarget::parse(kong)
                    .unwrap()
                    .ensure_not_bundled(&plugin)
                    .is_ok(),
                is_free,
                "{name} {kong}"
            );
        }
    }
}
