//! Matches plugin names that are not spelled like their folders: as a rock, a module or a file, in another letter case,
//! or with `_` for `-`.
#![deny(clippy::disallowed_methods)]

use super::facts::SimilarName;

/// Common prefixes in the names of plugin rocks.
const ROCKS: [&str; 3] = ["kong-plugin-", "kong-", "lua-kong-"];

/// The name in `names` that `written` most likely means.
pub fn alike<'a>(
    written: &str,
    names: impl IntoIterator<Item = &'a String>,
) -> Option<SimilarName> {
    let names: Vec<&String> = names.into_iter().filter(|name| *name != written).collect();
    let found = |name: &&String, same| SimilarName {
        name: (*name).clone(),
        same,
    };
    let plain = plain(written);
    if let Some(name) = names.iter().find(|name| self::plain(name) == plain) {
        return Some(found(name, true));
    }
    if let Some(name) = names
        .iter()
        .find(|name| is_rock_of(&plain, &self::plain(name)))
    {
        return Some(found(name, true));
    }
    let mistakes = |name: &str| strsim::damerau_levenshtein(&plain, &self::plain(name));
    let near = names.iter().map(|name| (mistakes(name), name));
    let near = near
        .filter(|(mistakes, name)| *mistakes * 4 <= name.len())
        .min()?;
    Some(found(near.1, false))
}

/// Whether a folder called `folder` may hold the plugin `name`.
pub fn is_folder_of(folder: &str, name: &str) -> bool {
    let folder = plain(folder);
    let name = plain(name);
    folder == name || is_rock_of(&folder, &name) || is_rock_of(&name, &folder)
}

/// The name without the module or path around it, in lower case, with words separated by `-`.
fn plain(name: &str) -> String {
    let name = name.trim().trim_end_matches('/');
    let name = name.strip_suffix(".lua").unwrap_or(name);
    let parts = ["handler", "schema"]
        .iter()
        .find_map(|part| name.strip_suffix(part)?.strip_suffix(['.', '/']));
    let name = parts.unwrap_or(name).rsplit('/').next().unwrap_or(name);
    let name = name.strip_prefix("kong.plugins.").unwrap_or(name);
    name.to_lowercase().replace(['_', ' '], "-")
}

fn is_rock_of(rock: &str, name: &str) -> bool {
    let rest = ROCKS.iter().filter_map(|prefix| rock.strip_prefix(prefix));
    // A version may follow.
    let is_version = |rest: &str| {
        let version = rest.strip_prefix('-').unwrap_or_default();
        version.starts_with(|c: char| c.is_ascii_digit()) && version.contains('.')
    };
    rest.chain([rock])
        .filter_map(|rest| rest.strip_prefix(name))
        .any(|rest| rest.is_empty() || is_version(rest))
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
                alike(written, &names),
                Some(SimilarName {
                    name: name.into(),
                    same
                }),
                "{written}"
            );
        }
        for written in ["ghost", "ack", "kong-plugin-other", "stamp", "stamp-2"] {
            assert_ne!(
                alike(written, &names).map(|a| a.same),
                Some(true),
                "{written}"
            );
        }
        assert_eq!(alike("ack", &names), None);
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
