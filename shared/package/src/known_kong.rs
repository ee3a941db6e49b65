//! Tells which Lua modules come with a Kong, so that a plugin neither lacks nor replaces one.
//!
//! If a node has reported its modules, that list decides. Otherwise the tables in `known_kong/`
//! answer by Kong's version.

use std::collections::HashMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::{Arc, LazyLock};

use kctl_protocol::spec::KongLibraries;
use kctl_protocol::version::kong_major_minor;
use serde::{Deserialize, Serialize};

/// A major and a minor number.
type MajorMinor = (u16, u16);

/// Lines `NAME FROM-[TO] …`, with the first and the last version of Kong that have the module. The
/// libraries include those of OpenResty. Their versions before 2.8 are not exact.
const TABLES: [&str; 2] = [
    include_str!("known_kong/kong.txt"),
    include_str!("known_kong/libraries.txt"),
];
/// Older versions count as this one.
const OLDEST: MajorMinor = (0, 14);
/// The last version of a module that Kong still has.
const NEVER_REMOVED: MajorMinor = (u16::MAX, 0);
/// Modules that are compiled into LuaJIT and nginx, and so have no file.
const BUILT_IN: &str = "
    _G bit coroutine debug ffi io jit jit.opt jit.profile jit.util math ndk ngx ngx.upstream os package string string.buffer
    table table.clear table.clone table.isarray table.isempty table.new table.nkeys thread.exkeys
";

static VERSIONS_BY_MODULE: LazyLock<HashMap<&str, Vec<RangeInclusive<MajorMinor>>>> =
    LazyLock::new(|| {
        let rows = TABLES
            .iter()
            .flat_map(|table| table.lines())
            .filter_map(|line| line.split_once(' '));
        rows.map(|(name, ranges)| (name, ranges.split(' ').filter_map(parse_range).collect()))
            .collect()
    });

/// Parses `2.8-3.3`, or `3.4-` for a module that Kong still has.
fn parse_range(text: &str) -> Option<RangeInclusive<MajorMinor>> {
    let (from, to) = text.split_once('-')?;
    let first = kong_major_minor(from)?;
    let last = kong_major_minor(to).unwrap_or(NEVER_REMOVED);
    Some(first..=last)
}

/// A version of Kong, with what a node reported about it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownKong {
    /// `3.9`, `3.9.1`, `3.4.3.5-enterprise-edition`.
    pub version: String,
    /// The release line of `version`: `(3, 9)` for `3.9.1`.
    pub line: MajorMinor,
    /// The libraries that a node reported; empty without a report.
    pub shipped: Arc<KongLibraries>,
}

impl KnownKong {
    /// The newest version in the tables.
    pub const NEWEST: MajorMinor = (3, 9);

    /// `None` if `version` does not begin with two numbers.
    pub fn new(version: &str, shipped: Arc<KongLibraries>) -> Option<Self> {
        Some(Self {
            version: version.to_owned(),
            line: kong_major_minor(version)?,
            shipped,
        })
    }

    /// The Kong of a major and minor number, without a node.
    pub fn of_line(line: MajorMinor) -> Self {
        let (major, minor) = line;
        Self {
            version: format!("{major}.{minor}"),
            line,
            shipped: Arc::default(),
        }
    }

    /// Whether this Kong has the module. `NAME.init` is the same as `NAME`.
    pub fn has_module(&self, module: &str) -> bool {
        self.has_file_for(module)
            || module
                .strip_suffix(".init")
                .is_some_and(|name| self.has_file_for(name))
            || BUILT_IN.split_whitespace().any(|name| name == module)
    }

    fn has_file_for(&self, module: &str) -> bool {
        let has_node_report = !self.shipped.modules.is_empty();
        if has_node_report {
            return self.shipped.modules.contains(module);
        }
        let version = self.line.max(OLDEST);
        VERSIONS_BY_MODULE
            .get(module)
            .is_some_and(|ranges| ranges.iter().any(|range| range.contains(&version)))
    }

    /// Whether a plugin of that name comes with this Kong.
    pub fn bundles(&self, plugin: &str) -> bool {
        self.has_module(&format!("kong.plugins.{plugin}.handler"))
    }

    /// Whether `module` came to Kong only after `removed_module` had left it, so that it may be its
    /// replacement.
    pub fn may_replace(module: &str, removed_module: &str) -> bool {
        let first_range = VERSIONS_BY_MODULE
            .get(module)
            .and_then(|ranges| ranges.first());
        let last_range = VERSIONS_BY_MODULE
            .get(removed_module)
            .and_then(|ranges| ranges.last());
        match (first_range, last_range) {
            (Some(added), Some(removed)) => added.start() > removed.end(),
            _ => false,
        }
    }

    /// Whether any version in the tables has the module.
    pub fn any_version_has(module: &str) -> bool {
        // The tables lack built-in modules and the spelling `NAME.init`, which `has_module` knows.
        VERSIONS_BY_MODULE.contains_key(module) || Self::of_line(OLDEST).has_module(module)
    }
}

impl fmt::Display for KnownKong {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Kong {}", self.version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modules_depend_on_the_version() {
        for (name, version, is_present) in [
            ("kong.plugins.base_plugin", "2.8", true),
            ("kong.plugins.base_plugin", "3.0", false),
            ("kong.tools.utils", "2.8", true),
            ("kong.api.crud_helpers", "0.10", true),
            ("kong.api.crud_helpers", "1.0", false),
            ("kong.tools.uuid", "3.9.1", true),
            ("kong.tools.uuid", "2.8.1.4-enterprise-edition", false),
            ("kong.runloop.events", "99.0", true),
            ("kong.db.schema.init", "3.9", true),
            ("kong.enterprise_edition.redis", "3.9", false),
            ("resty.redis", "3.9", true),
            ("resty.redis.connector", "3.9", false),
            ("resty.openssl.pkey", "3.9", true),
            ("resty.openssl.mine", "3.9", false),
            ("resty.mlcache", "3.3", true),
            ("resty.mlcache", "3.4", false),
            ("table.new", "3.4", true),
        ] {
            assert_eq!(
                KnownKong::new(version, Arc::default())
                    .unwrap()
                    .has_module(name),
                is_present,
                "{name} {version}"
            );
        }
    }

    #[test]
    fn the_report_of_a_node_replaces_the_tables() {
        let modules = ["kong.plugins.paid.handler", "resty.kafka"]
            .map(str::to_owned)
            .into();
        let kong = KnownKong::new(
            "3.9.1.2",
            KongLibraries {
                modules,
                ..KongLibraries::default()
            }
            .into(),
        )
        .unwrap();
        assert!(kong.bundles("paid"));
        assert!(kong.has_module("resty.kafka"));
        assert!(kong.has_module("ffi"));
        assert!(!kong.bundles("key-auth"));
        assert!(!kong.has_module("resty.http"));
    }
}
