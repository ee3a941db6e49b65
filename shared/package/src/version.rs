//! The syntax of a release's version, and the version in the name of a rock.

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

/// The version in `NAME-VERSION-REVISION`.
pub(super) fn version_of_rock(stem: &str) -> Option<String> {
    release_version(&stem[rock_name(stem)?.len() + 1..])
}

/// The version in `VERSION-REVISION`. `None` for a development version, which does not identify the
/// contents.
pub(super) fn release_version(version: &str) -> Option<String> {
    let (version, _) = version.rsplit_once('-')?;
    (is_version(version) && !matches!(version, "scm" | "dev" | "cvs")).then(|| version.to_owned())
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
            ("foo-0.1beta-12", Some("0.1beta")),
            ("foo-scm-1", None),
            ("foo-1.2.0", None),
            ("foo", None),
        ] {
            assert_eq!(version_of_rock(stem).as_deref(), version, "{stem}");
        }
    }
}
