//! The syntax of a release's version, and the version in the name of a rock.
//!
//! A rock's version ends in a revision, as in `1.0-1`. It begins at 0 or 1, and the publisher
//! raises it to publish the same version again, perhaps with other files.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

/// Bytes of a version.
pub const MAX_VERSION: usize = 64;

/// Whether this can be a release's version: 1 to 64 letters, digits, `.`, `_`, `+`, `-`. Kong is
/// stricter about a handler's VERSION, and reports that itself.
pub fn is_version(text: &str) -> bool {
    (1..=MAX_VERSION).contains(&text.len())
        && text
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"._+-".contains(&b))
}

/// Returns a version that a user gave, if it passes [`is_version`].
///
/// # Errors
/// `VERSION_INVALID`.
pub fn check_version(text: &str) -> Result<&str, Fault> {
    if is_version(text) {
        return Ok(text);
    }
    let hint = format!("use 1 to {MAX_VERSION} letters, digits, `.`, `_`, `+` or `-`");
    Err(Fault::new(Code::VERSION_INVALID, format!("{text:?} is not a version")).hint(hint))
}

/// The version in `NAME-VERSION-REVISION`.
pub(super) fn version_of_rock(stem: &str) -> Option<String> {
    release_version(&stem[rock_name(stem)?.len() + 1..])
}

/// The version of the release that is packed from a rock: `1.0-1` gives `1.0`, but `1.0-2` keeps
/// its raised revision. `None` for a development version, which does not identify the contents.
pub(super) fn release_version(rock_version: &str) -> Option<String> {
    let (plain, _) = rock_version.rsplit_once('-')?;
    let version = if split_revision(rock_version).is_some() {
        rock_version
    } else {
        plain
    };
    (is_version(version) && !matches!(plain, "scm" | "dev" | "cvs")).then(|| version.to_owned())
}

/// Splits `1.0-2` into `1.0` and `2`. `None` unless it ends in a raised revision.
pub(super) fn split_revision(version: &str) -> Option<(&str, &str)> {
    let (plain, revision) = version.rsplit_once('-')?;
    let is_raised = revision.parse::<u64>().is_ok_and(|number| number > 1);
    // kctl generates `0.0.0-DIGEST`, where the digest may have only digits.
    (is_raised && plain != "0.0.0").then_some((plain, revision))
}

/// `1.0` for `1.0-2`. Up to 0.4.0, kctl dropped even a raised revision, unless the rock came from a
/// server. So a cluster may know the same files under this shorter version.
pub fn without_revision(version: &str) -> &str {
    split_revision(version).map_or(version, |(plain, _)| plain)
}

/// The name in `NAME-VERSION-REVISION`.
pub(super) fn rock_name(stem: &str) -> Option<&str> {
    let (rest, revision) = stem.rsplit_once('-')?;
    let (name, version) = rest.rsplit_once('-')?;
    let is_revision = !revision.is_empty() && revision.bytes().all(|b| b.is_ascii_digit());
    let is_rock_version = version
        .bytes()
        .all(|b| b.is_ascii_alphanumeric() || b == b'.');
    (is_revision && is_rock_version).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_is_read_from_a_rocks_file_name() {
        for (stem, version) in [
            ("kong-plugin-foo-1.2.0-1", Some("1.2.0")),
            ("foo-0.1beta-12", Some("0.1beta-12")),
            ("foo-scm-1", None),
            ("foo-scm-2", None),
            ("foo-1.2.0", None),
            ("foo", None),
        ] {
            assert_eq!(version_of_rock(stem).as_deref(), version, "{stem}");
        }
    }
}
