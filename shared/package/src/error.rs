//! Errors of packing: a stable code, one sentence, and what to do about it.

use std::io;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;

use super::limits::{MAX_FILE_BYTES, MAX_TOTAL_BYTES};

/// A reason for [`not_canonical`].
pub(super) const OTHER_BYTES: &str = "its bytes are not the ones that kctl writes for these files";
const MAX_NAME_CHARS: usize = 120;
const MAX_LISTED_NAMES: usize = 20;

/// An error with the usual hint for its code.
pub fn packing_error(code: Code, message: impl Into<String>) -> Fault {
    let hint = default_hint(&code);
    Fault::new(code, message).hint(hint)
}

/// A name out of an archive, quoted and cut, so that it cannot break a terminal or a log line.
pub(super) fn quote_name(name: &str) -> String {
    let cut: String = name.chars().take(MAX_NAME_CHARS).collect();
    if cut.len() < name.len() {
        format!("{cut:?}…")
    } else {
        format!("{cut:?}")
    }
}

/// Quotes and joins the first few of several names.
pub(super) fn quote_names(names: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    names
        .into_iter()
        .take(MAX_LISTED_NAMES)
        .map(|name| quote_name(name.as_ref()))
        .collect::<Vec<_>>()
        .join(", ")
}

fn default_hint(code: &Code) -> &'static str {
    match code {
        Code::NOT_AN_ARCHIVE => "give a directory, a .rock, a .zip or a .tar.gz",
        Code::ARCHIVE_TRUNCATED => "fetch the archive again: its end is missing",
        Code::ARCHIVE_CORRUPT => "fetch or build the archive again, or give the unpacked directory",
        Code::ARCHIVE_TOO_LARGE | Code::TOO_MANY_ENTRIES => {
            "pack the plugin alone: a directory, rock or archive with `kong/plugins/NAME`"
        }
        Code::ARCHIVE_NESTED => "unpack it and give the innermost archive or directory",
        Code::PATH_ESCAPE => {
            "build the archive with relative paths, from inside the plugin's directory"
        }
        Code::LINK_NOT_ALLOWED => "replace the link with a copy of the file",
        Code::SPECIAL_FILE_NOT_ALLOWED => "pack plain files and directories only",
        Code::MODE_NOT_ALLOWED => "clear the bit with `chmod ug-s` and pack it again",
        Code::DUPLICATE_PATH => "build the archive again from a clean directory",
        Code::CASE_COLLISION => {
            "rename one of the two: some file systems ignore case and see one file"
        }
        Code::NAME_NOT_UTF8 => "rename the file and pack it again",
        Code::PATH_TOO_LONG => {
            "shorten the path: an artifact's path has at most 255 bytes, its last part at most 100"
        }
        Code::PATH_INVALID => {
            "rename the file: letters, digits, `-`, `_`, `.` and `/` are always fine"
        }
        Code::BYTECODE_NOT_ALLOWED => {
            "ship the source: bytecode cannot be reviewed and fits one LuaJIT only"
        }
        Code::NATIVE_NOT_ALLOWED => {
            "to pack it, add --allow-native; or leave it out, and install it without kctl"
        }
        Code::DECLARATION_INVALID => {
            "correct kctl.toml, for example:  \
             [nginx]  nginx_http_lua_shared_dict = \"my_cache 10m\""
        }
        Code::NO_PLUGIN_FOUND => {
            "a plugin is `kong/plugins/NAME/handler.lua` with `schema.lua` beside it; \
             spec/ and test/ are ignored"
        }
        Code::NAME_UNKNOWN => {
            "set it with --name, or use the layout `kong/plugins/NAME/handler.lua`"
        }
        Code::VERSION_INVALID => "1 to 64 letters, digits, `.`, `_`, `+`, `-`",
        Code::ROCKSPEC_INVALID | Code::ROCKSPEC_ENDLESS => {
            "correct the rockspec (`luarocks lint` checks it too), or pack the files without it: \
             --ignore-rockspec"
        }
        Code::ROCKSPEC_MODULE_MISSING => {
            "correct build.modules or add the file, or pack the files without the rockspec: \
             --ignore-rockspec"
        }
        Code::ROCKSPEC_NAME_MISMATCH => {
            "rename the rockspec or correct its fields, or pack the files without it: \
             --ignore-rockspec"
        }
        Code::ROCKSPEC_BUILD_TYPE => {
            "build it on this machine with --allow-build; or, if the Lua files are enough, \
             pack them without the rockspec: --ignore-rockspec"
        }
        Code::ROCKSPEC_HOOKS => {
            "kctl does not run hooks; if the Lua files are enough, \
             pack them without the rockspec: --ignore-rockspec"
        }
        Code::FILE_CHANGED => "run the command again while nothing writes to the directory",
        _ => "",
    }
}

/// Parses the name that sources give their plugin.
///
/// # Errors
/// `NAME_INVALID`, `NAME_RESERVED`, `PLUGIN_BUNDLED`.
pub fn parse_plugin_name(name: &str) -> Result<PluginName, Fault> {
    PluginName::parse(name).map_err(|e| {
        let hint = match e.code {
            Code::PLUGIN_BUNDLED => {
                "Kong's own plugins are never replaced; name this copy alone, with --as NAME"
            }
            Code::NAME_RESERVED => "rename the plugin's directory",
            _ => "name it with --name, or rename the plugin's directory",
        };
        e.hint(hint)
    })
}

pub(super) fn truncated(what: &str) -> Fault {
    packing_error(
        Code::ARCHIVE_TRUNCATED,
        format!("the archive ends in the middle of {what}"),
    )
}

pub(super) fn corrupt(what: impl Into<String>) -> Fault {
    packing_error(Code::ARCHIVE_CORRUPT, what)
}

pub(super) fn too_large() -> Fault {
    packing_error(
        Code::ARCHIVE_TOO_LARGE,
        "the unpacked archive is larger than a plugin may be",
    )
}

/// What a failed read means; `path` is the entry being read, or empty.
pub(super) fn read_error(e: &io::Error, path: &str) -> Fault {
    let what = if path.is_empty() {
        "its content".into()
    } else {
        quote_name(path)
    };
    match e.kind() {
        io::ErrorKind::FileTooLarge => too_large(),
        io::ErrorKind::UnexpectedEof => truncated(&what),
        io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput => {
            corrupt(format!("{what} cannot be unpacked: {e}"))
        }
        _ => Fault::new(
            Code::SOURCE_UNREADABLE,
            format!("{what} cannot be read: {e}"),
        )
        .hint("check that it exists and that you may read it"),
    }
}

pub(super) fn no_plugin_error(why: &str) -> Fault {
    packing_error(Code::NO_PLUGIN_FOUND, why)
}

pub(super) fn native_library_error(path: &str) -> Fault {
    packing_error(
        Code::NATIVE_NOT_ALLOWED,
        format!("{} is a native library", quote_name(path)),
    )
}

/// The error for a file that is too large by itself, or together with those before it.
pub(super) fn file_too_large(path: &str, size: u64) -> Fault {
    let message = format!(
        "{} ({size} bytes) does not fit into a release: its files may have {} MiB together, and \
         {} MiB each",
        quote_name(path),
        MAX_TOTAL_BYTES >> 20,
        MAX_FILE_BYTES >> 20
    );
    packing_error(Code::ARCHIVE_TOO_LARGE, message)
}

pub(super) fn not_canonical(why: &str) -> Fault {
    Fault::new(
        Code::ARTIFACT_NOT_CANONICAL,
        format!("this is not the artifact of a release: {why}"),
    )
    .hint("pack the plugin again with kctl and upload that")
}
