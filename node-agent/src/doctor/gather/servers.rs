//! Checks that the commands of plugin servers exist and can run.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use crate::doctor::facts::BrokenPluginServer;

/// Settings that Kong passes to a shell; the query comes first.
const COMMANDS: [&str; 2] = ["query_cmd", "start_cmd"];
/// Programs that run the command after them.
const WRAPPERS: [&str; 4] = ["env", "exec", "nice", "nohup"];

/// Servers in `pluginserver_names` whose command cannot run. `KONG_…` variables override the `values` of kong.conf.
pub fn broken(
    values: &BTreeMap<String, String>,
    environment: &BTreeMap<String, String>,
    directory: &Path,
) -> Vec<BrokenPluginServer> {
    let get =
        |key: &str| environment.get(&format!("KONG_{}", key.to_uppercase())).or_else(|| values.get(key));
    let names = get("pluginserver_names").map(String::as_str).unwrap_or_default();
    let names = names.split(',').map(str::trim).filter(|name| !name.is_empty() && *name != "off");
    let of = |name: &str| {
        COMMANDS.iter().find_map(|command| {
            let key = format!("pluginserver_{name}_{command}");
            // Without a setting, Kong runs a program with the server's name.
            let own = || format!("/usr/local/bin/{name}");
            let text = get(&key).filter(|text| !text.is_empty()).cloned().unwrap_or_else(own);
            Some(BrokenPluginServer { name: name.to_owned(), why: trouble(&text, directory)?, key })
        })
    };
    names.filter_map(of).collect()
}

/// Why a command cannot run in `directory`; `None` if it can or if that is unclear.
fn trouble(command: &str, directory: &Path) -> Option<String> {
    let words = shlex::split(command)?;
    let is_name = |text: &str| text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
    let is_setting = |word: &str| word.split_once('=').is_some_and(|(name, _)| is_name(name));
    let mut words = words.iter().filter(|word| !is_setting(word) && !WRAPPERS.contains(&word.as_str()));
    let program = words.next()?;
    if program.starts_with('-') || program.contains(['$', '`', '(', '{']) || program == "cd" {
        return None;
    }
    let Some(file) = found(program, directory) else { return Some(format!("{program} does not exist")) };
    let mode = fs::metadata(&file).map(|m| m.permissions().mode()).unwrap_or_default();
    if file.is_dir() {
        return Some(format!("{program} is a folder"));
    }
    if mode & 0o111 == 0 {
        return Some(format!("{program} is not executable"));
    }
    // A script behind its interpreter.
    let script = words.next().filter(|word| word.starts_with('/') && !Path::new(word).exists())?;
    Some(format!("{script} does not exist"))
}

fn found(program: &str, directory: &Path) -> Option<PathBuf> {
    if program.contains('/') {
        return Some(directory.join(program)).filter(|path| path.exists());
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    let usual = ["/usr/local/bin", "/usr/bin", "/bin"].map(PathBuf::from);
    std::env::split_paths(&path).chain(usual).map(|folder| folder.join(program)).find(|path| path.is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_without_a_program_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let plain = dir.path().join("plain");
        fs::write(&plain, "").unwrap();
        let (plain, folder) = (plain.display().to_string(), dir.path().display().to_string());
        for (command, why) in [
            ("/nowhere/server --dump".to_owned(), Some("/nowhere/server does not exist".to_owned())),
            ("LOG=1 exec /nowhere/server".into(), Some("/nowhere/server does not exist".into())),
            ("no-such-program-at-all -x".into(), Some("no-such-program-at-all does not exist".into())),
            (format!("{plain} --dump"), Some(format!("{plain} is not executable"))),
            (format!("{folder} --dump"), Some(format!("{folder} is a folder"))),
            ("/bin/sh /nowhere/server.sh".into(), Some("/nowhere/server.sh does not exist".into())),
            ("/bin/sh -c 'x'".into(), None),
            ("sh".into(), None),
            ("PATH=/x:/y ./plain".into(), Some("./plain is not executable".into())),
            ("cd /nowhere && ./server".into(), None),
        ] {
            assert_eq!(trouble(&command, dir.path()), why, "{command}");
        }
    }

    #[test]
    fn variables_override_the_file_and_the_file_overrides_defaults() {
        let values =
            |text: &[(&str, &str)]| text.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        let file: BTreeMap<_, _> = values(&[
            ("pluginserver_names", "js, snake"),
            ("pluginserver_js_query_cmd", "/bin/sh -c x"),
            ("pluginserver_js_start_cmd", "/bin/sh"),
        ]);
        let found = broken(&file, &BTreeMap::new(), Path::new("/"));
        let expected = BrokenPluginServer {
            name: "snake".into(),
            key: "pluginserver_snake_query_cmd".into(),
            why: "/usr/local/bin/snake does not exist".into(),
        };
        assert_eq!(found, [expected]);
        let outside =
            values(&[("KONG_PLUGINSERVER_NAMES", "js"), ("KONG_PLUGINSERVER_JS_START_CMD", "/nowhere/js")]);
        let found = broken(&file, &outside, Path::new("/"));
        assert_eq!(found.iter().map(|s| s.key.as_str()).collect::<Vec<_>>(), ["pluginserver_js_start_cmd"]);
        assert!(broken(&BTreeMap::new(), &BTreeMap::new(), Path::new("/")).is_empty());
    }
}
