//! Finds the name that a misspelt one most likely means.

/// Shorter names all resemble each other.
const MIN_LENGTH: usize = 3;
/// From this length on, a name may have two typos instead of one.
const LONG_NAME: usize = 8;

/// The closest of `names`. Letter case, `_` and `-` do not count as typos.
pub fn find_closest<'a>(
    written: &str,
    names: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    let written = normalize(written);
    let candidates = names.into_iter().filter_map(|name| {
        let normal = normalize(name);
        let limit = match written.len().max(normal.len()) {
            ..MIN_LENGTH => 0,
            MIN_LENGTH..LONG_NAME => 1,
            LONG_NAME.. => 2,
        };
        let typos = strsim::osa_distance(&written, &normal);
        (typos <= limit).then_some((typos, name))
    });
    candidates.min().map(|(_, name)| name)
}

/// The name of one word that abbreviates `written`, or the reverse: `warn` for `warning`.
pub fn find_abbreviation<'a>(
    written: &str,
    names: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    let abbreviates = |short: &str, long: &str| {
        short.len() >= MIN_LENGTH && long.starts_with(short) && !long.contains('_')
    };
    names
        .into_iter()
        .find(|name| abbreviates(name, written) || abbreviates(written, name))
}

fn normalize(name: &str) -> String {
    name.to_lowercase().replace(['_', '-'], "")
}
