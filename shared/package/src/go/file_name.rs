//! Finds a plugin's name in the file name that a release tool gave its executable.

use crate::path;

const SEPARATORS: [char; 3] = ['-', '_', '.'];

/// Words that begin the platform in a name such as `my-auth_Linux_x86_64`.
const PLATFORMS: [&str; 9] = [
    "linux", "darwin", "windows", "amd64", "x86", "x64", "arm64", "aarch64", "armv8",
];
/// Words that may follow them.
const VARIANTS: [&str; 7] = ["unknown", "gnu", "musl", "alpine", "static", "bin", "exe"];

/// The name of a file without the version and the platform at its end, as in
/// `my-auth_1.2.0_linux_amd64`.
pub(super) fn stem(path: &str) -> &str {
    let name = path::file_name(path);
    let cut = name.match_indices(SEPARATORS).find(|(at, _)| {
        let suffix = name[at + 1..].to_ascii_lowercase();
        begins_with_version(&suffix) || is_platform(&suffix)
    });
    cut.map_or(name, |(at, _)| &name[..at])
}

/// No plugin's name has a dot, so whatever follows `1.2` describes the build.
fn begins_with_version(text: &str) -> bool {
    text.split_once('.').is_some_and(|(major, rest)| {
        is_number(major) && rest.starts_with(|c: char| c.is_ascii_digit())
    })
}

/// Whether the text names a platform, with nothing but a version after it.
fn is_platform(text: &str) -> bool {
    let version = text
        .match_indices(SEPARATORS)
        .find(|(at, _)| begins_with_version(&text[at + 1..]));
    let platform = version.map_or(text, |(at, _)| &text[..at]);
    let mut words = platform.split(SEPARATORS);
    words.next().is_some_and(|first| PLATFORMS.contains(&first))
        && words
            .all(|word| PLATFORMS.contains(&word) || VARIANTS.contains(&word) || is_number(word))
}

/// Such as `64` or `v1`.
fn is_number(word: &str) -> bool {
    word.trim_prefix('v').parse::<u32>().is_ok()
}
