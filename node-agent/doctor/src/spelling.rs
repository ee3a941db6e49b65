//! Matches plugin names that are not spelled like their folders: as a rock, a module or a file, in
//! another letter case, or with `_` for `-`.
#![deny(clippy::disallowed_methods)]

use strsim::damerau_levenshtein;

use super::facts::SimilarName;

/// Common prefixes in the names of plugin rocks.
const ROCK_PREFIXES: [&str; 3] = ["kong-plugin-", "kong-", "lua-kong-"];
/// A name may have one typo for so many characters. Short names all resemble each other.
const CHARS_PER_TYPO: usize = 4;

/// The name in `names` that `written` most likely means.
pub fn find_similar<'a>(
    written: &str,
    names: impl IntoIterator<Item = &'a String>,
) -> Option<SimilarName> {
    let names: Vec<&String> = names.into_iter().filter(|name| *name != written).collect();
    let written = normalize(written);

    let other_spelling = names
        .iter()
        .find(|name| normalize(name) == written)
        .or_else(|| {
            names
                .iter()
                .find(|name| is_rock_of(&written, &normalize(name)))
        });
    if let Some(name) = other_spelling {
        return Some(SimilarName {
            name: (*name).clone(),
            is_same_plugin: true,
        });
    }

    let (_, closest) = names
        .into_iter()
        .map(|name| (damerau_levenshtein(&written, &normalize(name)), name))
        .filter(|(typos, name)| typos * CHARS_PER_TYPO <= name.len())
        .min()?;
    Some(SimilarName {
        name: closest.clone(),
        is_same_plugin: false,
    })
}

/// Whether a folder called `folder` may hold the plugin `name`.
pub fn is_folder_of(folder: &str, name: &str) -> bool {
    let folder = normalize(folder);
    let name = normalize(name);
    folder == name || is_rock_of(&folder, &name) || is_rock_of(&name, &folder)
}

/// The name without the module or path around it, in lower case, with words separated by `-`.
/// Both `kong.plugins.My_Auth.handler` and `plugins/my-auth/schema.lua` become `my-auth`.
fn normalize(name: &str) -> String {
    let name = name.trim().trim_end_matches('/');
    let name = name.trim_suffix(".lua");
    let without_module = ["handler", "schema"]
        .iter()
        .find_map(|part| name.strip_suffix(part)?.strip_suffix(['.', '/']));
    let name = without_module
        .unwrap_or(name)
        .rsplit('/')
        .next()
        .unwrap_or(name);
    let name = name.trim_prefix("kong.plugins.");
    name.to_lowercase().replace(['_', ' '], "-")
}

/// Whether `rock` is `name` with an optional prefix and version, as in `kong-plugin-NAME-1.0.0`.
fn is_rock_of(rock: &str, name: &str) -> bool {
    let without_prefix = ROCK_PREFIXES
        .iter()
        .filter_map(|prefix| rock.strip_prefix(prefix));
    without_prefix
        .chain([rock])
        .filter_map(|rest| rest.strip_prefix(name))
        .any(|suffix| suffix.is_empty() || is_version_suffix(suffix))
}

fn is_version_suffix(suffix: &str) -> bool {
    let version = suffix.strip_prefix('-').unwrap_or_default();
    version.starts_with(|c: char| c.is_ascii_digit()) && version.contains('.')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_spellings_match_the_plugin() {
        let names = ["acl", "rate-limiting", "stamp", "stamp-more", "my_quota"].map(str::to_owned);
        for (written, name, same) in [
            ("kong-plugin-stamp", "stamp", true),
            ("kong-plugin-stamp-1.0.0-1", "stamp", true),
            ("kong-stamp", "stamp", true),
            ("Stamp", "stamp", true),
            ("stamp.lua", "stamp", true),
            ("kong.plugins.stamp", "stamp", true),
            ("kong.plugins.stamp.handler", "stamp", true),
            ("/opt/lua/kong/plugins/stamp/handler.lua", "stamp", true),
            ("/opt/lua/kong/plugins/stamp/", "stamp", true),
            ("rate_limiting", "rate-limiting", true),
            ("my-quota", "my_quota", true),
            ("kong-plugin-my-quota", "my_quota", true),
            ("stampp", "stamp", false),
            ("rate-limitting", "rate-limiting", false),
        ] {
            assert_eq!(
                find_similar(written, &names),
                Some(SimilarName {
                    name: name.into(),
                    is_same_plugin: same
                }),
                "{written}"
            );
        }
        for written in ["ghost", "ack", "kong-plugin-other", "stamp", "stamp-2"] {
            assert_ne!(
                find_similar(written, &names).map(|a| a.is_same_plugin),
                Some(true),
                "{written}"
            );
        }
        assert_eq!(find_similar("ack", &names), None);
    }

    #[test]
    fn folder_may_have_the_name_of_the_rock_or_the_plugin() {
        assert!(is_folder_of("stamp", "stamp"));
        assert!(is_folder_of("kong-plugin-stamp", "stamp"));
        assert!(is_folder_of("stamp", "kong-plugin-stamp"));
        assert!(is_folder_of("kong-plugin-stamp-1.0.0", "stamp"));
        assert!(!is_folder_of("stamps", "stamp"));
        assert!(!is_folder_of("plugins", "stamp"));
    }
}
