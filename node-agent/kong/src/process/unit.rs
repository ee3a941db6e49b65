//! Reads the systemd unit that starts Kong.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::path::{Path, PathBuf};
use std::process::Command;

use kctl_host::guarded;
use kctl_host::rights::{Rights, find_group};
use rustix::thread::CapabilitySet;

use super::ProcessTree;
use crate::process;

/// Units in Kong's packages.
const PACKAGED: [&str; 2] = ["kong.service", "kong-enterprise-edition.service"];
const PROPERTIES: &str = "--property=Id,MainPID,LoadState,UnitFileState,Job,User,Group,\
    SupplementaryGroups,AmbientCapabilities,WorkingDirectory,Environment,EnvironmentFiles,\
    ExecStartPre,ExecStart,ExecReload";

/// The output of `systemctl show` for one unit: lines of `Key=value`, in which a key may repeat.
#[derive(Clone, Debug)]
pub struct SystemdUnit(String);

impl SystemdUnit {
    /// The unit that the running master belongs to. For a stopped Kong, the packaged unit that
    /// starts `prefix`.
    pub fn of(prefix: &Path, tree: Option<&ProcessTree>) -> Option<Self> {
        match tree {
            Some(tree) => Self::of_process(tree.master.pid),
            None => Self::packaged().find(|unit| unit.starts(prefix)),
        }
    }

    /// The units of Kong's packages that are installed.
    pub fn packaged() -> impl Iterator<Item = Self> {
        show(&PACKAGED).into_iter().filter(Self::is_loaded)
    }

    pub fn named(name: &str) -> Option<Self> {
        show(&[name]).pop().filter(Self::is_loaded)
    }

    pub fn of_process(pid: i32) -> Option<Self> {
        let groups = guarded::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
        let name = groups
            .lines()
            .filter_map(|line| line.rsplit('/').next())
            .find(|n| n.ends_with(".service"))?;
        show(&[name]).pop()
    }

    fn values<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a str> {
        self.0
            .lines()
            .filter_map(move |line| line.strip_prefix(key)?.strip_prefix('='))
    }

    pub fn name(&self) -> Option<String> {
        self.values("Id").next().map(str::to_owned)
    }

    /// The rights that it starts Kong with; `None` if its user does not exist.
    pub fn rights(&self) -> Option<Rights> {
        let words = |key| self.values(key).flat_map(str::split_whitespace);
        let user = words("User").next().unwrap_or("root");
        // `User` may be a numeric id that has no account.
        // That id then stands for the group too.
        let without_account = || user.parse().ok().map(|number| Rights::new(number, number));
        let mut rights = Rights::of_account(user).or_else(without_account)?;
        rights.group = words("Group").find_map(find_group).unwrap_or(rights.group);
        rights
            .groups
            .extend(words("SupplementaryGroups").filter_map(find_group));
        rights.capabilities = words("AmbientCapabilities")
            .filter_map(capability_bits)
            .fold(0, |all, bits| all | bits);
        Some(rights)
    }

    /// Whether systemd starts it at boot, or is starting it now.
    pub fn is_in_use(&self) -> bool {
        let is_disabled = self.values("UnitFileState").eq(["disabled"]);
        let has_pending_job = self.values("Job").any(|job| !matches!(job, "" | "0"));
        !is_disabled || has_pending_job
    }

    pub fn main_pid(&self) -> Option<i32> {
        self.values("MainPID").next()?.parse().ok()
    }

    fn is_loaded(&self) -> bool {
        self.values("LoadState").eq(["loaded"])
    }

    fn starts(&self, prefix: &Path) -> bool {
        let is_prefix_option = |[option, value]: &[String; 2]| {
            matches!(option.as_str(), "-p" | "--prefix")
                && process::is_same_path(Path::new(value), prefix)
        };
        self.is_loaded()
            && self
                .commands()
                .iter()
                .any(|words| words.array_windows().any(is_prefix_option))
    }

    /// The words of the commands that start and reload it, with its variables filled in.
    pub fn commands(&self) -> Vec<Vec<String>> {
        let variables = self.variables();
        ["ExecStartPre", "ExecStart", "ExecReload"]
            .into_iter()
            .flat_map(|key| self.values(key))
            // A value looks like `{ path=/bin/kong ; argv[]=/bin/kong start ; pid=0 }`.
            .filter_map(|value| value.split_once("argv[]=")?.1.split(" ; ").next())
            .map(|line| expand_command(line, &variables))
            .collect()
    }

    /// Its variables, followed by those of the files that it names.
    pub fn variables(&self) -> Vec<(String, String)> {
        let mut variables: Vec<_> = self
            .values("Environment")
            .flat_map(parse_assignments)
            .collect();
        for file in self.values("EnvironmentFiles") {
            // A value looks like `/etc/default/kong (ignore_errors=yes)`.
            let path = file.rsplit_once(" (").map_or(file, |(path, _)| path);
            let text = guarded::read_to_string(path).unwrap_or_default();
            let lines = text
                .lines()
                .filter(|line| !line.trim_start().starts_with(['#', ';']));
            variables.extend(lines.filter_map(parse_file_line));
        }
        variables
    }

    /// The directory in which it starts Kong; `None` if that is no absolute path, such as `~`.
    pub fn directory(&self) -> Option<PathBuf> {
        // `!` marks a directory that may be missing.
        let value = self.values("WorkingDirectory").next().unwrap_or_default();
        match value.trim_start_matches('!') {
            // systemd's default for a system service.
            "" => Some("/".into()),
            folder => Some(PathBuf::from(folder)).filter(|folder| folder.is_absolute()),
        }
    }
}

/// Splits a command line into words, and replaces `$NAME` as a whole word and `${NAME}` anywhere.
fn expand_command(line: &str, variables: &[(String, String)]) -> Vec<String> {
    let mut words = Vec::new();
    for word in line.split_whitespace() {
        let mut word = word.to_owned();
        // The last assignment of a variable counts. Going backwards, it replaces the name first.
        for (key, value) in variables.iter().rev() {
            word = if word.strip_prefix('$') == Some(key) {
                value.clone()
            } else {
                word.replace(&format!("${{{key}}}"), value)
            };
        }
        // A variable's value may have several words.
        words.extend(word.split_whitespace().map(str::to_owned));
    }
    words
}

/// systemd shows names such as `cap_net_bind_service`. Old versions show a number.
fn capability_bits(word: &str) -> Option<u64> {
    match word.strip_prefix("cap_") {
        Some(name) => {
            CapabilitySet::from_name(&name.to_uppercase()).map(|capability| capability.bits())
        }
        None => word.parse().ok(),
    }
}

/// Runs `systemctl show`. Returns no units without systemd.
fn show(names: &[&str]) -> Vec<SystemdUnit> {
    let output = Command::new("systemctl")
        .args(["show", PROPERTIES, "--"])
        .args(names)
        .output();
    let text = output
        .ok()
        .filter(|output| output.status.success())
        .map(|output| output.stdout)
        .unwrap_or_default();
    String::from_utf8_lossy(&text)
        .split_terminator("\n\n")
        .map(|unit| SystemdUnit(unit.to_owned()))
        .collect()
}

/// Parses `A=1 "B=two words"`.
fn parse_assignments(text: &str) -> Vec<(String, String)> {
    let words = shlex::split(text).unwrap_or_default();
    words
        .iter()
        .filter_map(|word| word.split_once('='))
        .map(|(k, v)| (k.to_owned(), v.to_owned()))
        .collect()
}

/// Parses a line of an `EnvironmentFile`. Unlike a shell, systemd keeps the spaces and quotes
/// inside an unquoted value.
fn parse_file_line(line: &str) -> Option<(String, String)> {
    let (key, value) = line.split_once('=')?;
    let value = value.trim();
    let value = if value.starts_with(['"', '\'']) {
        shlex::split(value)?.concat()
    } else {
        unescape(value)
    };
    Some((key.trim().to_owned(), value))
}

/// Replaces each `\x` with `x`.
fn unescape(text: &str) -> String {
    let mut plain = String::new();
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => plain.extend(chars.next()),
            _ => plain.push(c),
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;
    use crate::environment::Variables;

    #[test]
    fn a_units_variables_and_those_of_its_files_are_read() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        writeln!(file, "# settings\nKONG_PLUGINS='bundled, mine'\nOTHER=a, b").unwrap();
        let unit = SystemdUnit(format!(
            "Environment=KONG_NGINX_DAEMON=off \"KONG_PG_PASSWORD=two words\"\n\
             EnvironmentFiles={} (ignore_errors=yes)\n",
            file.path().display()
        ));
        let variables: Variables = unit.variables().into_iter().collect();
        assert_eq!(variables["KONG_PG_PASSWORD"], "two words");
        assert_eq!(variables["KONG_PLUGINS"], "bundled, mine");
        assert_eq!(variables["OTHER"], "a, b");
        assert_eq!(variables.len(), 4);
    }

    #[test]
    fn a_unit_names_its_prefix_directory_and_options() {
        let unit = |state: &str, folder: &str| {
            SystemdUnit(format!(
                "ExecStartPre={{ path=/bin/kong ; argv[]=/bin/kong prepare -p ${{BASE}}/kong \
                 $MORE ; pid=0 }}\nEnvironment=BASE=/usr/local \"MORE=--nginx-conf /etc/t\"\n\
                 WorkingDirectory={folder}\nLoadState={state}\n"
            ))
        };
        for (folder, expected) in [
            ("/srv", Some("/srv")),
            ("!/srv", Some("/srv")),
            ("", Some("/")),
            ("~", None),
        ] {
            assert_eq!(
                unit("loaded", folder).directory(),
                expected.map(PathBuf::from),
                "{folder}"
            );
        }

        let loaded = unit("loaded", "");
        let prefix = Path::new("/usr/local/kong");
        assert!(loaded.starts(prefix));
        assert!(SystemdUnit(loaded.0.replace(" -p ", " --prefix ")).starts(prefix));
        assert!(!loaded.starts(Path::new("/opt/other")));
        assert!(!unit("not-found", "").starts(prefix));
        assert_eq!(
            loaded.commands(),
            [[
                "/bin/kong",
                "prepare",
                "-p",
                "/usr/local/kong",
                "--nginx-conf",
                "/etc/t"
            ]]
        );
    }
}
