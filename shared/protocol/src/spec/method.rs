//! The install methods: how a release gets onto a node and off it again. Each method has its own
//! way to uninstall.

use std::fmt;
use std::path::{Component, Path};

use serde::{Deserialize, Serialize};

use crate::codes::Code;
use crate::fault::Fault;

/// Longest directory that may be given, in bytes.
const MAX_DIRECTORY_BYTES: usize = 200;

/// Chosen for each install and stored with the release. It is part of a release's identity on a
/// node: with another method the agent places the same files again and removes the former
/// placement.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Method {
    /// Unpacked by the agent into its own store. Needs nothing on the node.
    #[default]
    Store,
    /// Installed and removed by the node's LuaRocks.
    Luarocks {
        /// Root of the LuaRocks tree; `None`: a tree of the release's own, which is never changed.
        tree: Option<String>,
        /// From sources, with `luarocks make`; else from a rock, with `luarocks install`.
        make: bool,
    },
    /// Already on the node, installed without kctl: compared and listed, never copied, changed or
    /// deleted.
    Path {
        /// The plugin's own directory, or one with `kong/plugins/NAME` in it; `None`: wherever Lua
        /// finds it.
        dir: Option<String>,
    },
}

impl Method {
    pub const NAMES: [&str; 3] = ["store", "luarocks", "path"];

    /// Whether Lua finds the plugin by itself, without an entry of kctl's on the Lua path.
    pub fn is_in_place(&self) -> bool {
        matches!(self, Self::Path { dir: None })
    }

    pub fn name(&self) -> &'static str {
        match self {
            Self::Store => "store",
            Self::Luarocks { .. } => "luarocks",
            Self::Path { .. } => "path",
        }
    }

    /// The given tree or directory; empty without one.
    pub fn directory(&self) -> &str {
        match self {
            Self::Store => "",
            Self::Luarocks { tree, .. } => tree.as_deref().unwrap_or(""),
            Self::Path { dir } => dir.as_deref().unwrap_or(""),
        }
    }

    /// Whether it uses `luarocks make`.
    pub fn uses_make(&self) -> bool {
        matches!(self, Self::Luarocks { make: true, .. })
    }

    pub fn is_store(&self) -> bool {
        *self == Self::Store
    }

    /// The LuaRocks tree that may hold other rocks too, if one was given.
    pub fn shared_tree(&self) -> Option<&Path> {
        match self {
            Self::Luarocks { tree, .. } => tree.as_deref().map(Path::new),
            _ => None,
        }
    }

    /// Whether another release of the plugin may have been in the same directory before.
    pub fn has_shared_directory(&self) -> bool {
        matches!(self, Self::Path { .. }) || self.shared_tree().is_some()
    }

    /// Parses the fields of a message. An empty `name` is the default method. `directory` is the
    /// LuaRocks tree or the plugin's directory, or empty.
    ///
    /// # Errors
    /// `METHOD_UNKNOWN`, `METHOD_INVALID`.
    pub fn parse(name: &str, directory: &str, make: bool) -> Result<Self, Fault> {
        let invalid = |message: String| {
            Fault::new(Code::METHOD_INVALID, message).hint("see kctl plugin install --help")
        };
        let directory = match directory {
            "" => None,
            directory => Some(validate_directory(directory).map_err(invalid)?),
        };
        if make && name != "luarocks" {
            return Err(invalid(
                "only the method luarocks can build from sources".into(),
            ));
        }
        match (name, directory) {
            ("" | "store", None) => Ok(Self::Store),
            ("" | "store", Some(_)) => Err(invalid(
                "only the methods luarocks and path take a directory".into(),
            )),
            ("luarocks", tree) => Ok(Self::Luarocks { tree, make }),
            ("path", dir) => Ok(Self::Path { dir }),
            (other, _) => Err(Fault::new(
                Code::METHOD_UNKNOWN,
                format!(
                    "there is no install method {other:?}, only {}",
                    Self::NAMES.join(", ")
                ),
            )
            .hint("see kctl plugin install --help")),
        }
    }
}

/// Checks that a directory is absolute and has no characters that are special to Lua, nginx or a
/// shell.
fn validate_directory(directory: &str) -> Result<String, String> {
    let is_safe_char = |c: char| c.is_ascii_alphanumeric() || "/._-+@".contains(c);
    let path = Path::new(directory);
    let has_only_plain_components = path
        .components()
        .all(|c| matches!(c, Component::RootDir | Component::Normal(_)));
    if directory.len() > MAX_DIRECTORY_BYTES || !directory.chars().all(is_safe_char) {
        return Err(format!(
            "{directory:?} is not a valid directory: use at most {MAX_DIRECTORY_BYTES} letters, \
             digits and / . _ - + @"
        ));
    }
    let trimmed = directory.trim_end_matches('/');
    if !path.is_absolute() || !has_only_plain_components || trimmed.is_empty() {
        return Err(format!(
            "{directory} must be an absolute path without `..`, and not the root"
        ));
    }
    Ok(trimmed.to_owned())
}

impl fmt::Display for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())?;
        match self.directory() {
            "" => Ok(()),
            directory => write!(f, " ({directory})"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_methods_parse_and_round_trip() {
        let tree = |t: Option<&str>, make| Method::Luarocks {
            tree: t.map(str::to_owned),
            make,
        };
        for (name, place, make, method) in [
            ("", "", false, Method::Store),
            ("store", "", false, Method::Store),
            ("luarocks", "", false, tree(None, false)),
            (
                "luarocks",
                "/usr/local/",
                true,
                tree(Some("/usr/local"), true),
            ),
            (
                "path",
                "/srv/kong_1.0/lua",
                false,
                Method::Path {
                    dir: Some("/srv/kong_1.0/lua".into()),
                },
            ),
            ("path", "", false, Method::Path { dir: None }),
        ] {
            let parsed = Method::parse(name, place, make).unwrap();
            assert_eq!(parsed, method);
            let again =
                Method::parse(parsed.name(), parsed.directory(), parsed.uses_make()).unwrap();
            assert_eq!(again, method, "{name} {place}");
        }
    }

    #[test]
    fn unknown_methods_and_unsafe_directories_are_rejected() {
        let long = format!("/{}", "a".repeat(MAX_DIRECTORY_BYTES));
        for (name, place, make, code) in [
            ("rpm", "", false, "METHOD_UNKNOWN"),
            ("Store", "", false, "METHOD_UNKNOWN"),
            ("store", "/usr/local", false, "METHOD_INVALID"),
            ("store", "", true, "METHOD_INVALID"),
            ("path", "/x", true, "METHOD_INVALID"),
            ("luarocks", "usr/local", false, "METHOD_INVALID"),
            ("luarocks", "/", false, "METHOD_INVALID"),
            ("luarocks", "//", false, "METHOD_INVALID"),
            ("luarocks", "/a/../etc", false, "METHOD_INVALID"),
            ("luarocks", "/a b", false, "METHOD_INVALID"),
            ("luarocks", "/a;b", false, "METHOD_INVALID"),
            ("luarocks", "/a?", false, "METHOD_INVALID"),
            ("path", "/a\nb", false, "METHOD_INVALID"),
            ("path", "/$(id)", false, "METHOD_INVALID"),
            ("path", &long, false, "METHOD_INVALID"),
        ] {
            assert_eq!(
                Method::parse(name, place, make).unwrap_err().code,
                Code::parse(code),
                "{name} {place}"
            );
        }
    }
}
