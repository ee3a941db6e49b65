//! Detects extra modules that would shadow one of Kong's: Lua would load the plugin's copy for all
//! code in that Kong. This is an error unless the user allows it.
//!
//! `kongs` are the Kongs that will load the plugin. An empty list means that they are unknown. A
//! module then counts as Kong's only if both versions of [`IN_USE`] have it.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use crate::KnownKong;
use crate::error::quote_name;
use crate::path::module_stem;

/// The oldest version that is still in use, and the newest.
const IN_USE: [(u16, u16); 2] = [(2, 8), KnownKong::NEWEST];

/// The name under which Lua finds the file.
pub fn module_name(path: &str) -> String {
    let bare = module_stem(path).unwrap_or(path);
    bare.trim_suffix("/init").replace('/', ".")
}

/// Whether all of `kongs` have the module, so that a plugin needs no copy of it.
pub(crate) fn is_in_every_kong(path: &str, kongs: &[KnownKong]) -> bool {
    let module = module_name(path);
    let default_kongs = IN_USE.map(KnownKong::of_line);
    let kongs = if kongs.is_empty() {
        &default_kongs
    } else {
        kongs
    };
    kongs.iter().all(|kong| kong.has_module(&module))
}

/// Names the Kong whose module the file would replace, e.g. `Kong 3.3`; `None` if there is none.
pub fn find_shadowed_kong(path: &str, kongs: &[KnownKong]) -> Option<String> {
    if kongs.is_empty() {
        return is_in_every_kong(path, kongs).then(|| "Kong".to_owned());
    }
    let module = module_name(path);
    kongs
        .iter()
        .find(|kong| kong.has_module(&module))
        .map(KnownKong::to_string)
}

/// Rejects modules that would replace one of Kong's.
///
/// # Errors
/// `MODULE_SHADOWS` for the first path that would replace a module of one of `kongs`.
pub fn ensure_no_shadows<'a>(
    paths: impl IntoIterator<Item = &'a str>,
    kongs: &[KnownKong],
) -> Result<(), Fault> {
    let found = paths
        .into_iter()
        .find_map(|path| Some((path, find_shadowed_kong(path, kongs)?)));
    let Some((path, owner)) = found else {
        return Ok(());
    };
    let message = format!(
        "{owner} has the module {}, and all code in it would load {} instead",
        module_name(path),
        quote_name(path)
    );
    Err(Fault::new(Code::MODULE_SHADOWS, message)
        .hint("leave it out, or add --allow-shadow to replace Kong's module"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_exact_module_name_shadows() {
        for path in [
            "kong.lua",
            "kong/db/init.lua",
            "kong/tools/utils.lua",
            "resty/core/base.lua",
            "resty/http.lua",
            "cjson/safe.lua",
            "string.lua",
        ] {
            assert!(find_shadowed_kong(path, &[]).is_some(), "{path}");
        }
        for path in [
            "resty/redis/connector.lua",
            "resty/jwt.lua",
            "cassandra.lua",
            "kong/plugins/shared/util.lua",
            "kong/tools/ours.lua",
            "pl/ours.lua",
        ] {
            assert_eq!(find_shadowed_kong(path, &[]), None, "{path}");
        }
    }

    #[test]
    fn one_kong_of_a_group_is_enough_to_shadow_but_not_to_leave_out() {
        let group = [(3, 3), (3, 9)].map(KnownKong::of_line);
        assert_eq!(
            find_shadowed_kong("resty/mlcache.lua", &group).as_deref(),
            Some("Kong 3.3")
        );
        assert_eq!(find_shadowed_kong("resty/mlcache.lua", &group[1..]), None);
        assert!(!is_in_every_kong("resty/mlcache.lua", &group));
        assert!(is_in_every_kong("resty/mlcache.lua", &group[..1]));
    }
}
