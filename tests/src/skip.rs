//! The one way for a test to skip its work. Tests of other crates include this file.

/// Prints why the test cannot run here; the caller then returns.
///
/// # Panics
/// With `KCTL_TESTS_STRICT=1`.
#[track_caller]
pub fn skip(why: impl std::fmt::Display) {
    let is_strict = std::env::var("KCTL_TESTS_STRICT").is_ok_and(|value| value == "1");
    assert!(
        !is_strict,
        "KCTL_TESTS_STRICT=1 forbids skipping this test: {why}"
    );
    eprintln!("skipped: {why}");
}
