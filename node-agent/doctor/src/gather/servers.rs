//! Finds the plugin servers of a node, and checks that their commands can run and that they listen.
//!
//! A plugin server is the process of a plugin that is not in Lua. Kong runs its query command to
//! learn about the plugin, and its start command to start it.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kctl_conf_editor::dialect::KongVersion;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::environment::variable;
use kctl_kong::process::ProcessTree;
use kctl_kong::process::plugin_servers::{self, DEFAULT_PROGRAM_DIR, PluginServer};
use kctl_protocol::runtime::{Poller, TimedOut};

use crate::facts::{BrokenPluginServer, DoctorFacts, PluginServers};

/// Programs that run the command after them.
const WRAPPERS: [&str; 4] = ["env", "exec", "nice", "nohup"];
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// `prepared` has the settings of the last `kong prepare`, and `tree` has Kong's processes.
pub async fn gather(
    facts: &DoctorFacts,
    prepared: Option<&KongEnv>,
    tree: Option<&ProcessTree>,
) -> PluginServers {
    let values = facts
        .conf()
        .map(|conf| conf.values.clone())
        .unwrap_or_default();
    let configured_servers = next_start_servers(&values, &facts.environment, facts.dialect.version);
    let mut servers = PluginServers {
        are_used: !configured_servers.is_empty()
            || prepared.is_some_and(|prepared| !plugin_servers::of(prepared).is_empty()),
        broken: find_broken(&configured_servers, &facts.working_dir),
        ..PluginServers::default()
    };

    let (Some(prepared), Some(tree)) = (prepared, tree) else {
        return servers;
    };
    if !facts.is_running() {
        return servers;
    }

    // The servers of a Kong that has just started may not listen yet.
    let poller = Poller::every(POLL_INTERVAL).for_at_most(plugin_servers::start_time_left(tree));
    loop {
        servers.outages =
            plugin_servers::find_outages(prepared, tree, &facts.prefix, &facts.working_dir).await;
        if servers.outages.is_empty() || poller.pause().await == Err(TimedOut) {
            return servers;
        }
    }
}

/// The servers of Kong's next start. `KONG_…` variables override the `values` of kong.conf.
fn next_start_servers(
    values: &BTreeMap<String, String>,
    environment: &BTreeMap<String, String>,
    kong: KongVersion,
) -> Vec<PluginServer> {
    let get = |key: &str| environment.get(&variable(key)).or_else(|| values.get(key));
    plugin_servers::configured(|key| get(key).cloned(), kong)
}

/// The servers whose query or start command cannot run. A server needs no start command if
/// something else starts it.
fn find_broken(servers: &[PluginServer], directory: &Path) -> Vec<BrokenPluginServer> {
    servers
        .iter()
        .filter_map(|server| check_commands(server, directory))
        .collect()
}

fn check_commands(server: &PluginServer, directory: &Path) -> Option<BrokenPluginServer> {
    let name = &server.name;
    // Without a query command, Kong looks for a program with the server's name.
    let query = server
        .query
        .clone()
        .unwrap_or_else(|| format!("{DEFAULT_PROGRAM_DIR}/{name}"));
    let report = |setting, why| BrokenPluginServer {
        name: name.clone(),
        key: plugin_servers::key(name, setting),
        why,
    };
    if let Some(why) = diagnose_command(&query, directory) {
        return Some(report("query_cmd", why));
    }
    if let Some(start) = &server.start
        && let Some(why) = diagnose_command(start, directory)
    {
        return Some(report("start_cmd", why));
    }
    None
}

/// Whether a word of a shell command is `NAME=VALUE`.
fn is_assignment(word: &str) -> bool {
    word.split_once('=').is_some_and(|(name, _)| {
        name.bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    })
}

/// Why a command cannot run in `directory`; `None` if it can or if that is unclear.
fn diagnose_command(command: &str, directory: &Path) -> Option<String> {
    let words = shlex::split(command)?;
    let mut words = words
        .iter()
        .filter(|word| !is_assignment(word) && !WRAPPERS.contains(&word.as_str()));
    let program = words.next()?;
    // Only a shell could tell what such a command runs.
    if program.starts_with('-') || program.contains(['$', '`', '(', '{']) || program == "cd" {
        return None;
    }
    let Some(file) = find_program(program, directory) else {
        return Some(format!("{program} does not exist"));
    };
    let mode = fs::metadata(&file)
        .map(|m| m.permissions().mode())
        .unwrap_or_default();
    if file.is_dir() {
        return Some(format!("{program} is a folder"));
    }
    if mode & 0o111 == 0 {
        return Some(format!("{program} is not executable"));
    }
    // The program may be an interpreter, with a script as its first argument.
    if let Some(script) = words.next()
        && script.starts_with('/')
        && !Path::new(script).exists()
    {
        return Some(format!("{script} does not exist"));
    }
    None
}

#[expect(clippy::disallowed_methods, reason = "it reads variables")]
fn find_program(program: &str, directory: &Path) -> Option<PathBuf> {
    if program.contains('/') {
        return Some(directory.join(program)).filter(|path| path.exists());
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    let usual = ["/usr/local/bin", "/usr/bin", "/bin"].map(PathBuf::from);
    std::env::split_paths(&path)
        .chain(usual)
        .map(|folder| folder.join(program))
        .find(|path| path.is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_without_a_program_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let plain = dir.path().join("plain");
        fs::write(&plain, "").unwrap();
        let plain = plain.display().to_string();
        let folder = dir.path().display().to_string();
        for (command, why) in [
            (
                "/nowhere/server --dump".to_owned(),
                Some("/nowhere/server does not exist".to_owned()),
            ),
            (
                "LOG=1 exec /nowhere/server".into(),
                Some("/nowhere/server does not exist".into()),
            ),
            (
                "no-such-program-at-all -x".into(),
                Some("no-such-program-at-all does not exist".into()),
            ),
            (
                format!("{plain} --dump"),
                Some(format!("{plain} is not executable")),
            ),
            (
                format!("{folder} --dump"),
                Some(format!("{folder} is a folder")),
            ),
            (
                "/bin/sh /nowhere/server.sh".into(),
                Some("/nowhere/server.sh does not exist".into()),
            ),
            ("/bin/sh -c 'x'".into(), None),
            ("sh".into(), None),
            (
                "PATH=/x:/y ./plain".into(),
                Some("./plain is not executable".into()),
            ),
            ("cd /nowhere && ./server".into(), None),
        ] {
            assert_eq!(diagnose_command(&command, dir.path()), why, "{command}");
        }
    }

    #[test]
    fn variables_override_the_file_and_the_file_overrides_defaults() {
        let values = |text: &[(&str, &str)]| {
            text.iter()
                .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
                .collect()
        };
        let file: BTreeMap<_, _> = values(&[
            ("pluginserver_names", "js, snake"),
            ("pluginserver_js_query_cmd", "/bin/sh -c x"),
            ("pluginserver_js_start_cmd", "/bin/sh"),
        ]);
        let broken = |file, variables| {
            find_broken(
                &next_start_servers(file, variables, KongVersion::new(3, 9, 1)),
                Path::new("/"),
            )
        };
        let empty = BTreeMap::new();

        // `snake` has no command in the file, and Kong's default program for it does not exist.
        let servers = broken(&file, &empty);
        let expected = BrokenPluginServer {
            name: "snake".into(),
            key: "pluginserver_snake_query_cmd".into(),
            why: "/usr/local/bin/snake does not exist".into(),
        };
        assert_eq!(servers, [expected]);

        // Variables drop `snake` from the list, and break the start command of `js`.
        let overrides = values(&[
            ("KONG_PLUGINSERVER_NAMES", "js"),
            ("KONG_PLUGINSERVER_JS_START_CMD", "/nowhere/js"),
        ]);
        let servers = broken(&file, &overrides);
        assert_eq!(
            servers.iter().map(|s| s.key.as_str()).collect::<Vec<_>>(),
            ["pluginserver_js_start_cmd"]
        );
        assert!(broken(&empty, &empty).is_empty());

        // A server needs no start command.
        let started_by_others = values(&[
            ("pluginserver_names", "a-b"),
            ("pluginserver_a_b_query_cmd", "sh"),
        ]);
        assert!(broken(&started_by_others, &empty).is_empty());
    }
}
