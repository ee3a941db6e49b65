//! Names of plugins, nodes and groups. Each type validates its text when it is parsed.

use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::codes::Code;
use crate::fault::Fault;

/// Plugins that come with open-source Kong, each with the first version that has it. Versions are
/// (major, minor). Code that has no node to ask uses this list; an agent asks its own Kong.
pub const BUNDLED: &[(&str, (u16, u16))] = &[
    ("acl", (0, 0)),
    ("acme", (2, 0)),
    ("ai-prompt-decorator", (3, 6)),
    ("ai-prompt-guard", (3, 6)),
    ("ai-prompt-template", (3, 6)),
    ("ai-proxy", (3, 6)),
    ("ai-request-transformer", (3, 6)),
    ("ai-response-transformer", (3, 6)),
    ("aws-lambda", (0, 0)),
    ("azure-functions", (0, 14)),
    ("basic-auth", (0, 0)),
    ("bot-detection", (0, 0)),
    ("correlation-id", (0, 0)),
    ("cors", (0, 0)),
    ("datadog", (0, 0)),
    ("file-log", (0, 0)),
    ("grpc-gateway", (2, 1)),
    ("grpc-web", (2, 1)),
    ("hmac-auth", (0, 0)),
    ("http-log", (0, 0)),
    ("ip-restriction", (0, 0)),
    ("jwt", (0, 0)),
    ("key-auth", (0, 0)),
    ("ldap-auth", (0, 0)),
    ("loggly", (0, 0)),
    ("oauth2", (0, 0)),
    ("opentelemetry", (3, 0)),
    ("post-function", (0, 14)),
    ("pre-function", (0, 14)),
    ("prometheus", (0, 14)),
    ("proxy-cache", (1, 2)),
    ("rate-limiting", (0, 0)),
    ("redirect", (3, 9)),
    ("request-size-limiting", (0, 0)),
    ("request-termination", (0, 0)),
    ("request-transformer", (0, 0)),
    ("response-ratelimiting", (0, 0)),
    ("response-transformer", (0, 0)),
    ("session", (1, 3)),
    ("standard-webhooks", (3, 8)),
    ("statsd", (0, 0)),
    ("syslog", (0, 0)),
    ("tcp-log", (0, 0)),
    ("udp-log", (0, 0)),
    ("zipkin", (0, 14)),
];

/// Names of plugins that come with this version are always reserved. Older versions are hardly in
/// use any more.
const OLDEST_COMMON_KONG: (u16, u16) = (2, 8);

const MAX_PLUGIN_NAME_LEN: usize = 64;
const MAX_NODE_OR_GROUP_LEN: usize = 128;

/// Whether the plugin comes with any version of Kong.
pub fn is_bundled(name: &str) -> bool {
    BUNDLED.iter().any(|(bundled, _)| *bundled == name)
}

/// Whether the plugin comes with Kong `version` (major and minor number).
pub fn is_bundled_in(name: &str, version: (u16, u16)) -> bool {
    BUNDLED
        .iter()
        .any(|(bundled, since)| *bundled == name && *since <= version)
}

/// Quoted and cut, so that a hostile name cannot break a terminal or a log line.
fn quote(text: &str) -> String {
    format!("{:?}", text.chars().take(80).collect::<String>())
}

fn check_syntax(text: &str, what: &str, max: usize, extra_chars: &[u8]) -> Result<(), Fault> {
    let is_name_char =
        |b: u8| b.is_ascii_alphanumeric() || b"-_".contains(&b) || extra_chars.contains(&b);
    let is_valid = text.len() <= max
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.bytes().all(is_name_char);
    if is_valid {
        return Ok(());
    }
    let extras: Vec<String> = extra_chars
        .iter()
        .map(|&b| format!("`{}`, ", char::from(b)))
        .collect();
    Err(Fault::new(
        Code::NAME_INVALID,
        format!(
            "{} is not a {what}: 1 to {max} ASCII letters, digits, {}`-` and `_`, \
             beginning with a letter or digit",
            quote(text),
            extras.concat()
        ),
    ))
}

macro_rules! name_type {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        ///
        /// Clones share the text, because thousands of records use the same few names.
        #[derive(Clone, Debug, PartialEq, Eq, Hash)]
        pub struct $name(Arc<str>);

        impl Ord for $name {
            fn cmp(&self, other: &Self) -> Ordering {
                // Most compared names are clones of each other, so their text need not be compared.
                if Arc::ptr_eq(&self.0, &other.0) { Ordering::Equal } else { self.0.cmp(&other.0) }
            }
        }

        impl PartialOrd for $name {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl $name {
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl AsRef<str> for $name {
            fn as_ref(&self) -> &str {
                &self.0
            }
        }

        impl FromStr for $name {
            type Err = Fault;
            fn from_str(text: &str) -> Result<Self, Fault> {
                Self::parse(text)
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(&self.0)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
                Self::parse(&String::deserialize(d)?)
                    .map_err(|fault| serde::de::Error::custom(fault.message))
            }
        }
    };
}

name_type! {
    /// `kong.plugins.<name>`: `[A-Za-z0-9][A-Za-z0-9_-]{0,63}`, neither reserved nor a bundled
    /// plugin's.
    PluginName
}
name_type! {
    /// One Kong instance with its agent: `[A-Za-z0-9][A-Za-z0-9._-]{0,127}`.
    NodeId
}
name_type! {
    /// Nodes that share one Kong configuration store: same characters as a node id.
    GroupName
}

impl PluginName {
    /// # Errors
    /// `NAME_INVALID`; `NAME_RESERVED` for `bundled` and `off`, which mean something else in Kong's
    /// `plugins`; `PLUGIN_BUNDLED` for a plugin that comes with every Kong since 2.8. Names of
    /// plugins that came later can be used on older nodes.
    pub fn parse(text: &str) -> Result<Self, Fault> {
        check_syntax(text, "plugin name", MAX_PLUGIN_NAME_LEN, b"")?;
        if matches!(text, "bundled" | "off") {
            let message = format!("{} is a keyword of Kong's `plugins` directive", quote(text));
            return Err(Fault::new(Code::NAME_RESERVED, message));
        }
        if is_bundled_in(text, OLDEST_COMMON_KONG) {
            let message = format!("{text} is a plugin that comes with Kong");
            return Err(Fault::new(Code::PLUGIN_BUNDLED, message));
        }
        Ok(Self(text.into()))
    }

    /// Parses the name that a plugin has in its sources, when kctl will rename it while packing.
    /// Unlike [`Self::parse`], this accepts the name of a bundled plugin, as a fork of one has it.
    ///
    /// # Errors
    /// `NAME_INVALID`, `NAME_RESERVED`.
    pub fn parse_original(text: &str) -> Result<Self, Fault> {
        if is_bundled(text) {
            Ok(Self(text.into()))
        } else {
            Self::parse(text)
        }
    }

    /// Whether every Kong in use has a plugin of this name; see [`Self::parse_original`].
    pub fn is_always_bundled(&self) -> bool {
        is_bundled_in(&self.0, OLDEST_COMMON_KONG)
    }
}

impl NodeId {
    /// # Errors
    /// `NAME_INVALID`.
    pub fn parse(text: &str) -> Result<Self, Fault> {
        check_syntax(text, "node id", MAX_NODE_OR_GROUP_LEN, b".")?;
        Ok(Self(text.into()))
    }
}

impl GroupName {
    /// # Errors
    /// `NAME_INVALID`.
    pub fn parse(text: &str) -> Result<Self, Fault> {
        check_syntax(text, "group name", MAX_NODE_OR_GROUP_LEN, b".")?;
        Ok(Self(text.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_reserved_and_bundled_plugin_names_are_rejected() {
        for (name, code) in [
            ("", "NAME_INVALID"),
            (&"a".repeat(65), "NAME_INVALID"),
            ("../etc", "NAME_INVALID"),
            ("a/b", "NAME_INVALID"),
            ("a;rm -rf /", "NAME_INVALID"),
            ("a$(id)", "NAME_INVALID"),
            ("a\nb", "NAME_INVALID"),
            ("a,b", "NAME_INVALID"),
            ("a#b", "NAME_INVALID"),
            ("a\0", "NAME_INVALID"),
            ("-rf", "NAME_INVALID"),
            ("a b", "NAME_INVALID"),
            ("a.b", "NAME_INVALID"),
            ("k\u{0435}y", "NAME_INVALID"),
            ("bundled", "NAME_RESERVED"),
            ("off", "NAME_RESERVED"),
            ("key-auth", "PLUGIN_BUNDLED"),
        ] {
            assert_eq!(
                PluginName::parse(name).unwrap_err().code,
                Code::parse(code),
                "{name:?}"
            );
        }
    }

    #[test]
    fn unusual_but_valid_plugin_names_are_accepted() {
        for name in [
            "orion2GeoJSON",
            "1claw",
            "a",
            "the_middleman",
            "redirect",
            &"a".repeat(64),
        ] {
            assert!(PluginName::parse(name).is_ok(), "{name}");
        }
    }

    #[test]
    fn what_comes_with_kong_depends_on_its_version() {
        let count_bundled = |version| {
            BUNDLED
                .iter()
                .filter(|(name, _)| is_bundled_in(name, version))
                .count()
        };
        for (version, count) in [
            ((0, 14), 31),
            ((2, 8), 36),
            ((3, 4), 37),
            ((3, 6), 43),
            ((3, 9), 45),
        ] {
            assert_eq!(count_bundled(version), count, "{version:?}");
        }
        assert!(is_bundled_in("redirect", (3, 9)));
        assert!(!is_bundled_in("redirect", (3, 8)));
    }

    #[test]
    fn the_error_lists_the_dot_only_where_it_is_allowed() {
        assert!(NodeId::parse("").unwrap_err().message.contains("`.`"));
        assert!(!PluginName::parse("").unwrap_err().message.contains("`.`"));
    }
}
