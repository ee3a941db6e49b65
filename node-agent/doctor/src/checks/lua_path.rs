//! Checks `lua_package_path` for malformed entries, and for relative ones, which depend on where Kong is started.

use kctl_shared::codes::Code;
use kctl_shared::plural;

use crate::origin::{is_set_outside, lua_path};
use crate::{Facts, Finding, Repair};

pub fn check(facts: &Facts) -> Vec<Finding> {
    miswritten(facts)
        .into_iter()
        .chain(relative(facts))
        .collect()
}

/// Where the Lua path is set, for messages.
pub fn place(facts: &Facts) -> String {
    if is_set_outside(facts) {
        return "KONG_LUA_PACKAGE_PATH, where Kong is started".to_owned();
    }
    format!("lua_package_path in {}", facts.conf_name())
}

/// The advice to set the Lua path to `path` and load it.
pub fn write(facts: &Facts, path: &str) -> String {
    if is_set_outside(facts) {
        return format!(
            "set KONG_LUA_PACKAGE_PATH={path} where Kong is started, then restart Kong"
        );
    }
    facts.set("lua_package_path", path)
}

fn miswritten(facts: &Facts) -> Option<Finding> {
    let path = Some(lua_path(facts)).filter(|path| !path.contains("{vault://"))?;
    let (entry, (why, _)) = path
        .split(';')
        .find_map(|entry| Some((entry, diagnose_entry(entry)?)))?;
    let mended = mended(path);
    let message = format!("the entry `{entry}` of {} {why}", place(facts));
    let finding = Finding::warning(Code::LUA_PATH_MISWRITTEN, message)
        .detail("Lua replaces `?` with the module's name; through this entry it finds no plugin")
        .fix(write(facts, &mended));
    // Only a value on one line can be replaced.
    let line = facts.conf().and_then(|conf| conf.line("lua_package_path"));
    Some(
        match line.filter(|line| line.value == path && !is_set_outside(facts)) {
            Some(line) => finding.repair(Repair::Lines(vec![(
                line.number,
                Some(format!("lua_package_path = {mended}")),
            )])),
            None => finding,
        },
    )
}

/// The Lua path with its malformed entries corrected.
pub fn mended(path: &str) -> String {
    if path.contains("{vault://") {
        return path.to_owned();
    }
    let entries = path
        .split(';')
        .map(|entry| diagnose_entry(entry).map_or(entry.to_owned(), |(_, new)| new));
    entries.collect::<Vec<_>>().join(";")
}

/// What is wrong with an entry, and its correct form.
fn diagnose_entry(entry: &str) -> Option<(&'static str, String)> {
    let plain = entry.trim().trim_matches(['"', '\'']);
    if plain.is_empty() {
        return (!entry.is_empty()).then(|| ("is empty", String::new()));
    }
    let parts: Vec<&str> = plain
        .split([':', ',', ' '])
        .map(str::trim)
        .filter(|part| !part.is_empty())
        .collect();
    if parts.len() > 1 && parts.iter().all(|part| part.starts_with(['/', '.'])) {
        let parts = parts
            .iter()
            .map(|part| diagnose_entry(part).map_or((*part).to_owned(), |(_, new)| new));
        return Some((
            "has several paths, which must be separated by `;`",
            parts.collect::<Vec<_>>().join(";"),
        ));
    }
    if let Some(root) = plain.trim_end_matches('/').strip_suffix('?') {
        return Some(("has no `.lua` after its `?`", format!("{root}?.lua")));
    }
    if plain.contains('?') {
        return (plain != entry).then(|| {
            (
                "has quotation marks or spaces, which Lua treats as part of the path",
                plain.into(),
            )
        });
    }
    if plain.contains('*') {
        return Some(("has `*` where Lua needs `?`", plain.replacen('*', "?", 1)));
    }
    // The entry should name the folder that contains `kong/plugins`.
    let root = plain
        .split_once("/kong/plugins")
        .map_or(plain, |(root, _)| root)
        .trim_end_matches('/');
    Some(("has no `?`", format!("{root}/?.lua")))
}

/// How Kong relates to the folder that its relative entries start from.
pub fn runs(facts: &Facts) -> &'static str {
    if facts.is_running() {
        "in which Kong runs"
    } else {
        "in which Kong would be started from here"
    }
}

/// Finds plugins that Kong can load only if it is started in its current folder.
fn relative(facts: &Facts) -> Option<Finding> {
    let found = facts
        .plugins
        .iter()
        .filter_map(|(name, files)| Some((name.as_str(), files.relative.as_ref()?)));
    let (names, entries): (Vec<&str>, Vec<&String>) = found.unzip();
    let entry = entries.first()?;
    let directory = facts.directory.display();
    let spelled = kctl_node_agent::gateway::installation::resolve::absolute(
        lua_path(facts),
        &facts.directory,
    );
    let message = format!(
        "{} {} found only from {directory}, {}: `{entry}` of {} is relative to it",
        names.join(", "),
        plural::verb(names.len(), "are"),
        runs(facts),
        place(facts)
    );
    Some(
        Finding::warning(Code::LUA_PATH_RELATIVE, message)
            .detail("Kong does not start from any other folder, for example as a service")
            .fix(write(facts, &format!("{spelled};;"))),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_entries_are_corrected() {
        for (entry, right) in [
            ("/opt/lua", Some("/opt/lua/?.lua")),
            ("/opt/lua/", Some("/opt/lua/?.lua")),
            ("/opt/lua/kong/plugins", Some("/opt/lua/?.lua")),
            (
                "/opt/lua/kong/plugins/stamp/handler.lua",
                Some("/opt/lua/?.lua"),
            ),
            ("/opt/lua/*.lua", Some("/opt/lua/?.lua")),
            ("\"/opt/lua/?.lua", Some("/opt/lua/?.lua")),
            (" /opt/lua/?.lua", Some("/opt/lua/?.lua")),
            ("/a/?.lua:/b", Some("/a/?.lua;/b/?.lua")),
            ("/a/?.lua,/b/?.lua", Some("/a/?.lua;/b/?.lua")),
            ("/a/?.lua /b/?.lua", Some("/a/?.lua;/b/?.lua")),
            ("/opt/lua/?", Some("/opt/lua/?.lua")),
            ("/opt/my lua/?.lua", None),
            ("/opt/lua/?.lua", None),
            ("./?/init.lua", None),
            ("?.lua", None),
            ("", None),
        ] {
            assert_eq!(
                diagnose_entry(entry).map(|(_, new)| new).as_deref(),
                right,
                "{entry}"
            );
        }
    }
}
