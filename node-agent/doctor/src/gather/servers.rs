//! Finds the plugin servers of a node, and checks that their commands can run and that they listen.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kctl_conf_editor::dialect::KongVersion;
use kctl_node_agent::gateway::conf::effective::variable;
use kctl_node_agent::gateway::conf::kong_env::KongEnv;
use kctl_node_agent::gateway::process::ProcessTree;
use kctl_node_agent::gateway::process::plugin_servers::{self, PROGRAMS, PluginServer};

use crate::facts::{BrokenPluginServer, Facts, PluginServers};

/// Programs that run the command after them.
const WRAPPERS: [&str; 4] = ["env", "exec", "nice", "nohup"];
const POLL: Duration = Duration::from_millis(100);

/// `env` and `tree` are the prepared configuration and the processes of the node's Kong.
#[expect(clippy::disallowed_methods, reason = "it reads the clock")]
pub async fn look(
    facts: &Facts,
    env: Option<&KongEnv>,
    tree: Option<&ProcessTree>,
) -> PluginServers {
    let values = facts
        .conf()
        .map(|conf| conf.values.clone())
        .unwrap_or_default();
    let written = configured(&values, &facts.environment, facts.dialect.version);
    let mut found = PluginServers {
        are_used: !written.is_empty() || env.is_some_and(|env| !plugin_servers::of(env).is_empty()),
        broken: broken(&written, &facts.directory),
        ..PluginServers::default()
    };

    let Some((env, tree)) = env.zip(tree).filter(|_| facts.is_running()) else {
        return found;
    };
    let deadline = tokio::time::Instant::now() + plugin_servers::start_time_left(tree);
    loop {
        found.outages = plugin_servers::outages(env, tree, &facts.prefix, &facts.directory).await;
        if found.outages.is_empty() || tokio::time::Instant::now() >= deadline {
            return found;
        }
        tokio::time::sleep(POLL).await;
    }
}

/// The servers of Kong's next start. `KONG_…` variables override the `values` of kong.conf.
fn configured(
    values: &BTreeMap<String, String>,
    environment: &BTreeMap<String, String>,
    kong: KongVersion,
) -> Vec<PluginServer> {
    let get = |key: &str| environment.get(&variable(key)).or_else(|| values.get(key));
    plugin_servers::configured(|key| get(key).cloned(), kong)
}

/// The servers whose query or start command cannot run. A server needs no start command if something else starts it.
fn broken(servers: &[PluginServer], directory: &Path) -> Vec<BrokenPluginServer> {
    let of = |PluginServer {
                  name, start, query, ..
              }: &PluginServer| {
        let query = query
            .clone()
            .unwrap_or_else(|| format!("{PROGRAMS}/{name}"));
        [("query_cmd", Some(&query)), ("start_cmd", start.as_ref())]
            .into_iter()
            .find_map(|(setting, command)| {
                let why = trouble(command?, directory)?;
                Some(BrokenPluginServer {
                    name: name.clone(),
                    key: plugin_servers::key(name, setting),
                    why,
                })
            })
    };
    servers.iter().filter_map(of).collect()
}

/// Why a command cannot run in `directory`; `None` if it can or if that is unclear.
fn trouble(command: &str, directory: &Path) -> Option<String> {
    let words = shlex::split(command)?;
    let is_name = |text: &str| text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
    let is_setting = |word: &str| word.split_once('=').is_some_and(|(name, _)| is_name(name));
    let mut words = words
        .iter()
        .filter(|word| !is_setting(word) && !WRAPPERS.contains(&word.as_str()));
    let program = words.next()?;
    if program.starts_with('-') || program.contains(['$', '`', '(', '{']) || program == "cd" {
        return None;
    }
    let Some(file) = found(program, directory) else {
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
    // A script behind its interpreter.
    let script = words
        .next()
        .filter(|word| word.starts_with('/') && !Path::new(word).exists())?;
    Some(format!("{script} does not exist"))
}

#[expect(clippy::disallowed_methods, reason = "it reads variables")]
fn found(program: &str, directory: &Path) -> Option<PathBuf> {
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
            assert_eq!(trouble(&command, dir.path()), why, "{command}");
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
            broken(
                &configured(file, variables, KongVersion::new(3, 9, 1)),
                Path::new("/"),
            )
        };
        let none = BTreeMap::new();
        let found = broken(&file, &none);
        let expected = BrokenPluginServer {
            name: "snake".into(),
            key: "pluginserver_snake_query_cmd".into(),
            why: "/usr/local/bin/snake does not exist".into(),
        };
        assert_eq!(found, [expected]);
        let outside = values(&[
            ("KONG_PLUGINSERVER_NAMES", "js"),
            ("KONG_PLUGINSERVER_JS_START_CMD", "/nowhere/js"),
        ]);
        let found = broken(&file, &outside);
        assert_eq!(
            found.iter().map(|s| s.key.as_str()).collect::<Vec<_>>(),
            ["pluginserver_js_start_cmd"]
        );
        assert!(broken(&none, &none).is_empty());

        let started_by_others = values(&[
            ("pluginserver_names", "a-b"),
            ("pluginserver_a_b_query_cmd", "sh"),
        ]);
        assert!(broken(&started_by_others, &none).is_empty());
    }
}
