//! Normalizes or rejects the paths in archives, and tells from a path what kind of file it is.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{DUMP_FILE, SERVER_FILE};

use super::error::{packing_error, quote_name};
use super::limits::MAX_PATH;

/// The files of a release that kctl itself reads.
pub(super) const KCTL_FILES: [&str; 3] = [DUMP_FILE, SERVER_FILE, DECLARATION_FILE];
/// A directory with any of these files is a plugin. Kong needs a handler and a schema, but itself
/// reports a missing one.
pub(super) const ENTRY_POINTS: [&str; 4] = [
    "handler.lua",
    "handler/init.lua",
    "schema.lua",
    "schema/init.lua",
];
/// The file in which a plugin lists the nginx settings that it needs, below `kong/plugins/NAME`.
pub const DECLARATION_FILE: &str = "kctl.toml";
/// Directories of a repository that never hold the plugin itself: tests and installed dependencies.
const IGNORED_DIRS: &[&str] = &[
    "spec",
    "specs",
    "test",
    "tests",
    "t",
    "lua_modules",
    "node_modules",
];
/// Directories that hold copies and examples of plugins.
const EXAMPLE_DIRS: &[&str] = &[
    "archive",
    "backup",
    "build",
    "demo",
    "demos",
    "deps",
    "dist",
    "doc",
    "docker",
    "docs",
    "example",
    "examples",
    "fixtures",
    "old",
    "sample",
    "samples",
    "template",
    "templates",
    "third_party",
    "vendor",
];
/// How many directories may stand above `kong/plugins`: `NAME-1.0/share/lua/5.1` is the deepest
/// that makes sense.
const MAX_ABOVE: usize = 4;

/// The last part of a path.
pub(super) fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// Whether the file is called [`DECLARATION_FILE`], in any directory.
pub(super) fn is_declaration(path: &str) -> bool {
    file_name(path) == DECLARATION_FILE
}

/// Normalizes a path: `./a//b/` becomes `a/b`, and the root itself becomes empty.
pub(super) fn normalize(raw: &[u8]) -> Result<String, Fault> {
    let text = decode_relative_path(raw)?;
    let parts: Vec<&str> = parts(text).filter(|part| *part != ".").collect();
    if parts.contains(&"..") {
        return Err(packing_error(
            Code::PATH_ESCAPE,
            format!("{} leads out of the archive", quote_name(text)),
        ));
    }
    Ok(parts.join("/"))
}

/// Rejects a path that is too long, is absolute, or has unsafe characters.
fn decode_relative_path(raw: &[u8]) -> Result<&str, Fault> {
    let name = || quote_name(&String::from_utf8_lossy(raw));
    if raw.len() > MAX_PATH {
        return Err(packing_error(
            Code::PATH_TOO_LONG,
            format!(
                "{} has {} bytes, but at most {MAX_PATH} are allowed",
                name(),
                raw.len()
            ),
        ));
    }
    if raw.contains(&0) {
        return Err(packing_error(
            Code::PATH_ESCAPE,
            format!("{} has a NUL byte in its name", name()),
        ));
    }

    let Ok(text) = std::str::from_utf8(raw) else {
        return Err(packing_error(
            Code::NAME_NOT_UTF8,
            format!("the name {} is not UTF-8", name()),
        ));
    };
    if text.starts_with('/') {
        return Err(packing_error(
            Code::PATH_ESCAPE,
            format!("{} is an absolute path", name()),
        ));
    }
    if text.contains('\\') {
        return Err(packing_error(
            Code::PATH_ESCAPE,
            format!("{} has a backslash in its name", name()),
        ));
    }
    if text.chars().any(char::is_control) {
        return Err(packing_error(
            Code::PATH_INVALID,
            format!("{} has a control character in its name", name()),
        ));
    }
    Ok(text)
}

/// Whether a link at `link` leads out of its archive or directory. Lexical: does not check what the
/// target is.
pub(super) fn leads_out(link: &str, target: &[u8]) -> bool {
    if target.starts_with(b"/") || target.contains(&0) || target.contains(&b'\\') {
        return true;
    }
    // How many directories below the root the walk is. It starts in the link's directory.
    let mut depth = link.matches('/').count();
    for part in target.split(|b| *b == b'/') {
        match part {
            b"" | b"." => {}
            b".." if depth == 0 => return true,
            b".." => depth -= 1,
            _ => depth += 1,
        }
    }
    false
}

/// A path at or below `kong/plugins/NAME`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PluginPath<'a> {
    /// The path before `kong/plugins`, without the slash.
    pub base_dir: &'a str,
    pub name: &'a str,
    /// Below `kong/plugins/NAME`; empty for that directory itself.
    pub rest: &'a str,
}

/// Splits a path around its `kong/plugins/NAME`; `None` if it has none near its beginning.
pub(super) fn split_plugin_path(path: &str) -> Option<PluginPath<'_>> {
    const ROOT: &str = "kong/plugins/";
    let after_slashes = path.match_indices('/').map(|(slash, _)| slash + 1);
    for start in std::iter::once(0).chain(after_slashes.take(MAX_ABOVE)) {
        if let Some(inside) = path[start..].strip_prefix(ROOT) {
            let (name, rest) = inside.split_once('/').unwrap_or((inside, ""));
            return Some(PluginPath {
                base_dir: path[..start].trim_end_matches('/'),
                name,
                rest,
            });
        }
    }
    None
}

/// Like [`split_plugin_path`], for a path relative to a directory of Lua's search path (a Lua
/// root). So it must begin with `kong/plugins`.
pub(super) fn split_at_lua_root(path: &str) -> Option<PluginPath<'_>> {
    split_plugin_path(path).filter(|place| place.base_dir.is_empty())
}

pub(super) fn parts(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').filter(|p| !p.is_empty())
}

/// Whether it is a dotfile or in a dot directory.
pub(super) fn is_hidden(path: &str) -> bool {
    parts(path).any(|p| p.starts_with('.'))
}

/// Whether it is in a directory that never holds the plugin itself. Names at or below
/// `kong/plugins/NAME` do not count.
pub(super) fn is_in_ignored_dir(path: &str) -> bool {
    let outer = split_plugin_path(path).map_or(path, |place| place.base_dir);
    parts(outer).any(|p| IGNORED_DIRS.contains(&p))
}

/// Whether a module's installed path shows a test or vendored code, as `spec/util.lua` does. Only
/// the first directory counts, because `api/spec/v3.lua` is an ordinary module.
pub(super) fn is_ignored_module(module: &str) -> bool {
    parts(module)
        .next()
        .is_some_and(|first| IGNORED_DIRS.contains(&first))
}

/// Whether it is in a directory for examples, copies or the like, which are not meant to be
/// installed.
pub(super) fn is_example(path: &str) -> bool {
    parts(path).any(|p| EXAMPLE_DIRS.contains(&p))
}

/// Whether its name is that of a shared library.
pub(super) fn is_native_library(path: &str) -> bool {
    let name = file_name(path).to_ascii_lowercase();
    [".so", ".dll", ".dylib"]
        .iter()
        .any(|suffix| name.ends_with(suffix))
        || name.contains(".so.")
}

/// Whether its name is that of an archive.
pub(super) fn is_archive(path: &str) -> bool {
    let name = path.to_ascii_lowercase();
    [".tar.gz", ".tgz", ".zip", ".rock", ".tar"]
        .iter()
        .any(|suffix| name.ends_with(suffix))
}

/// The path of a module in Lua or C without its ending; `None` for any other file.
pub(super) fn module_stem(path: &str) -> Option<&str> {
    path.strip_suffix(".lua")
        .or_else(|| path.strip_suffix(".so"))
}

/// The files in which `require` looks for a module such as `a.b`, in the order of its search.
pub(super) fn module_files(module: &str) -> [String; 3] {
    let stem = module.replace('.', "/");
    [".lua", "/init.lua", ".so"].map(|ending| format!("{stem}{ending}"))
}

/// `NAME`, if the path is that of a handler or schema, such as `kong/plugins/NAME/handler.lua`.
pub(super) fn plugin_of_entry_point(module: &str) -> Option<&str> {
    split_at_lua_root(module)
        .filter(|place| ENTRY_POINTS.contains(&place.rest))
        .map(|place| place.name)
}

/// The path in the artifact of one of the plugin's own files.
pub(super) fn full_path(plugin: &PluginName, path: &str) -> String {
    format!("kong/plugins/{plugin}/{path}")
}

pub(super) fn is_kctl_file(path: &str) -> bool {
    KCTL_FILES.contains(&file_name(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dots_and_extra_slashes_are_removed() {
        for (raw, plain) in [
            ("./a//b/", "a/b"),
            ("./", ""),
            ("a", "a"),
            ("a/./b c.lua", "a/b c.lua"),
            ("...", "..."),
        ] {
            assert_eq!(normalize(raw.as_bytes()).unwrap(), plain, "{raw}");
        }
    }

    #[test]
    fn unsafe_paths_are_rejected() {
        let long = "a".repeat(300);
        for (raw, code) in [
            (&b"../../x.lua"[..], "PATH_ESCAPE"),
            (b"a/..", "PATH_ESCAPE"),
            (b"/etc/passwd", "PATH_ESCAPE"),
            (b"a\\..\\b", "PATH_ESCAPE"),
            (b"handler.lua\0.txt", "PATH_ESCAPE"),
            (b"a\nb", "PATH_INVALID"),
            (b"\xff.lua", "NAME_NOT_UTF8"),
            (long.as_bytes(), "PATH_TOO_LONG"),
        ] {
            assert_eq!(normalize(raw).unwrap_err().code, Code::parse(code));
        }
    }

    #[test]
    fn a_link_leads_out_if_it_is_absolute_or_climbs_above_the_root() {
        for target in ["/etc/passwd", "../../x", "..\\x", "b/../../../x"] {
            assert!(leads_out("a/link", target.as_bytes()), "{target}");
        }
        for target in ["x", "../x", "./../b/./c", "b/../../x"] {
            assert!(!leads_out("a/link", target.as_bytes()), "{target}");
        }
    }

    #[test]
    fn plugin_directories_are_recognized() {
        let at = |p| split_plugin_path(p).map(|c| (c.base_dir, c.name, c.rest));
        assert_eq!(
            at("kong/plugins/x/handler.lua"),
            Some(("", "x", "handler.lua"))
        );
        assert_eq!(
            at("x-1.0/lua/kong/plugins/x/a/b.lua"),
            Some(("x-1.0/lua", "x", "a/b.lua"))
        );
        assert_eq!(at("kong/kong/plugins/x"), Some(("kong", "x", "")));
        assert_eq!(at("1/2/3/4/kong/plugins/x/y"), Some(("1/2/3/4", "x", "y")));
        assert_eq!(at("1/2/3/4/5/kong/plugins/x/y"), None);
        assert_eq!(at("king-kong/plugins/x/y"), None);
        assert!(is_in_ignored_dir(
            "spec/fixtures/kong/plugins/x/handler.lua"
        ));
        assert!(!is_in_ignored_dir("kong/plugins/test/spec/handler.lua"));
    }
}
