//! Checks `lua_package_path` for malformed entries, and for relative ones, which depend on where
//! Kong is started.
//!
//! In a finding, `fix` is the advice for the user, and `repair` is what `kctl doctor --fix` does.

use kctl_protocol::codes::Code;
use kctl_protocol::plural;

use crate::origin::{is_lua_path_from_environment, lua_path};
use crate::{DoctorFacts, DoctorFinding, Repair};

pub fn check(facts: &DoctorFacts) -> Vec<DoctorFinding> {
    check_malformed_entries(facts)
        .into_iter()
        .chain(check_relative_entries(facts))
        .collect()
}

/// Where the Lua path is set, for messages.
pub fn describe_setting(facts: &DoctorFacts) -> String {
    if is_lua_path_from_environment(facts) {
        return "KONG_LUA_PACKAGE_PATH, where Kong is started".to_owned();
    }
    format!("lua_package_path in {}", facts.conf_name())
}

/// The advice to set the Lua path to `path` and load it.
pub fn advise_new_path(facts: &DoctorFacts, path: &str) -> String {
    if is_lua_path_from_environment(facts) {
        return format!(
            "set KONG_LUA_PACKAGE_PATH={path} where Kong is started, then restart Kong"
        );
    }
    facts.advise_setting("lua_package_path", path)
}

fn check_malformed_entries(facts: &DoctorFacts) -> Option<DoctorFinding> {
    let path = lua_path(facts);
    // The real path is in a vault, which the doctor does not read.
    if is_in_vault(path) {
        return None;
    }
    let (entry, mistake) = path
        .split(';')
        .find_map(|entry| Some((entry, diagnose_entry(entry)?)))?;

    let why = mistake.why;
    let corrected = correct_path(path);
    let message = format!("the entry `{entry}` of {} {why}", describe_setting(facts));
    let finding = DoctorFinding::warning(Code::LUA_PATH_MISWRITTEN, message)
        .detail("Lua replaces `?` with the module's name; through this entry it finds no plugin")
        .fix(advise_new_path(facts, &corrected));
    // `--fix` replaces one line of kong.conf, so that line must have the whole path that Kong uses.
    let line = facts.conf().and_then(|conf| conf.line("lua_package_path"));
    if let Some(line) = line
        && line.value == path
        && !is_lua_path_from_environment(facts)
    {
        let text = format!("lua_package_path = {corrected}");
        return Some(finding.repair(Repair::replace_line(line.number, text)));
    }
    Some(finding)
}

/// The Lua path with its malformed entries corrected.
pub fn correct_path(path: &str) -> String {
    if is_in_vault(path) {
        return path.to_owned();
    }
    path.split(';')
        .map(correct_entry)
        .collect::<Vec<_>>()
        .join(";")
}

fn is_in_vault(path: &str) -> bool {
    path.contains("{vault://")
}

fn correct_entry(entry: &str) -> String {
    diagnose_entry(entry).map_or(entry.to_owned(), |mistake| mistake.correction)
}

/// A malformed entry of the Lua path.
struct Mistake {
    /// Completes the sentence "the entry …".
    why: &'static str,
    correction: String,
}

/// `None` if the entry is well-formed, such as `/opt/lua/?.lua`.
fn diagnose_entry(entry: &str) -> Option<Mistake> {
    // `;;` stands for Lua's default path.
    if entry.is_empty() {
        return None;
    }
    let mistake = |why, correction| Some(Mistake { why, correction });
    let unquoted = entry.trim().trim_matches(['"', '\'']);
    if unquoted.is_empty() {
        return mistake("is empty", String::new());
    }

    if let Some(parts) = split_at_wrong_separators(unquoted) {
        let entries: Vec<_> = parts.into_iter().map(correct_entry).collect();
        return mistake(
            "has several paths, which must be separated by `;`",
            entries.join(";"),
        );
    }
    if let Some(root) = unquoted.trim_end_matches('/').strip_suffix('?') {
        return mistake("has no `.lua` after its `?`", format!("{root}?.lua"));
    }
    if unquoted.contains('?') {
        if unquoted == entry {
            return None;
        }
        return mistake(
            "has quotation marks or spaces, which Lua treats as part of the path",
            unquoted.into(),
        );
    }
    if unquoted.contains('*') {
        return mistake(
            "has `*` where Lua needs `?`",
            unquoted.replacen('*', "?", 1),
        );
    }

    // The entry should name the folder that contains `kong/plugins`.
    let root = unquoted
        .split_once("/kong/plugins")
        .map_or(unquoted, |(root, _)| root)
        .trim_end_matches('/');
    mistake("has no `?`", format!("{root}/?.lua"))
}

/// The paths in an entry such as `/a/?.lua:/b/?.lua`. `None` unless it has several.
fn split_at_wrong_separators(entry: &str) -> Option<Vec<&str>> {
    let parts: Vec<&str> = entry
        .split([':', ',', ' '])
        .map(str::trim)
        .filter(|part| !part.is_empty())
        .collect();
    let are_all_paths = parts.iter().all(|part| part.starts_with(['/', '.']));
    (parts.len() > 1 && are_all_paths).then_some(parts)
}

/// Describes the folder that relative entries start from, for messages.
pub fn describe_working_dir(facts: &DoctorFacts) -> &'static str {
    if facts.is_running() {
        "in which Kong runs"
    } else {
        "in which Kong would be started from here"
    }
}

/// Finds plugins that Kong can load only if it is started in its current folder.
fn check_relative_entries(facts: &DoctorFacts) -> Option<DoctorFinding> {
    let relative_plugins = facts
        .plugins
        .iter()
        .filter_map(|(name, files)| Some((name.as_str(), files.relative_path_entry.as_ref()?)));
    let (names, entries): (Vec<&str>, Vec<&String>) = relative_plugins.unzip();
    // The message names all such plugins, and the entry of the first as an example.
    let entry = entries.first()?;
    let directory = facts.working_dir.display();
    let mut configured = lua_path(facts).to_owned();
    let mut origin = describe_setting(facts);
    // Lua also searches its default entries. The advised path must name such an entry explicitly.
    if !configured.contains(*entry) {
        configured += &format!(";{entry}");
        origin = "Lua's default path".to_owned();
    }
    let absolute_path = kctl_kong::installation::resolve::absolute(&configured, &facts.working_dir);
    let message = format!(
        "{} {} found only from {directory}, {}: `{entry}` of {origin} is relative to it",
        names.join(", "),
        plural::verb(names.len(), "are"),
        describe_working_dir(facts)
    );
    Some(
        DoctorFinding::warning(Code::LUA_PATH_RELATIVE, message)
            .detail("Kong does not start from any other folder, for example as a service")
            .fix(advise_new_path(facts, &format!("{absolute_path};;"))),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_entries_are_corrected() {
        for (entry, correction) in [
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
                diagnose_entry(entry)
                    .map(|mistake| mistake.correction)
                    .as_deref(),
                correction,
                "{entry}"
            );
        }
    }
}
