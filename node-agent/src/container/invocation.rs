//! Parses the container's command line, such as `/docker-entrypoint.sh kong docker-start`.
//!
//! It tells whether the container is a node (it runs Kong in the foreground), and which kong.conf,
//! prefix and nginx template Kong will use.
#![deny(clippy::disallowed_methods)]

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use kctl_kong::installation::locate;
use kctl_kong::process::start_command::TEMPLATE_OPTION;

use super::kong_settings::KongSettings;

/// The names of the entrypoint in Kong's official images.
pub const ENTRYPOINTS: [&str; 2] = ["docker-entrypoint.sh", "entrypoint.sh"];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Invocation {
    verb: Verb,
    /// Kong's official entrypoint runs the command.
    has_entrypoint: bool,
    /// Kong's executable, if the command has its path.
    pub bin: Option<PathBuf>,
    pub conf: Option<PathBuf>,
    prefix: Option<PathBuf>,
    pub template: Option<PathBuf>,
}

/// Kong's subcommand.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Verb {
    DockerStart,
    Start,
    #[default]
    Other,
}

impl Invocation {
    pub fn of(words: &[OsString]) -> Self {
        let Some(index) = find_kong(words) else {
            return Self::default();
        };

        let before = &words[..index];
        let kong = &words[index];
        let args = &words[index + 1..];
        // A path that is the last word may be a mere argument, as in `ls /usr/local/kong`.
        let is_path_of_executable = kong != "kong" && !args.is_empty();
        Self {
            verb: match args.first().and_then(|verb| verb.to_str()) {
                Some("docker-start") => Verb::DockerStart,
                Some("start") => Verb::Start,
                _ => Verb::Other,
            },
            has_entrypoint: before
                .iter()
                .filter_map(|word| file_name(word))
                .any(|name| ENTRYPOINTS.contains(&name)),
            bin: is_path_of_executable.then(|| kong.into()),
            conf: find_option(args, &["-c", "--conf"]),
            prefix: find_option(args, &["-p", "--prefix"]),
            template: find_option(args, &[TEMPLATE_OPTION]),
        }
    }

    /// Whether the command runs Kong for as long as the container runs.
    pub fn is_node(&self, kong: &KongSettings) -> bool {
        match self.verb {
            Verb::DockerStart => true,
            Verb::Start => self.find_daemon_setting(kong).as_deref() == Some("off"),
            Verb::Other => false,
        }
    }

    /// The value of nginx's `daemon` directive under `kong start`, from the source that wins.
    fn find_daemon_setting(&self, kong: &KongSettings) -> Option<String> {
        // `get` reads a `KONG_…` variable or else kong.conf; `variable` reads only the variable.
        if let Some(value) = kong.get("nginx_main_daemon") {
            return Some(value);
        }
        // The entrypoint sets a missing `KONG_NGINX_DAEMON` to `off`, which overrides kong.conf.
        if self.has_entrypoint && kong.variable("nginx_daemon").is_none() {
            return Some("off".to_owned());
        }
        kong.get("nginx_daemon")
    }

    /// The prefix that Kong will use: from its option, else from its settings, else the default.
    pub fn prefix(&self, kong: &KongSettings) -> PathBuf {
        let setting = match self.verb {
            // The entrypoint ignores the prefix in kong.conf.
            Verb::DockerStart => kong.variable("prefix"),
            Verb::Start | Verb::Other => kong.get("prefix"),
        };
        self.prefix
            .clone()
            .or(setting.map(PathBuf::from))
            .unwrap_or_else(|| locate::DEFAULT_PREFIX.into())
    }
}

/// Finds the index of Kong's executable in the command line.
fn find_kong(words: &[OsString]) -> Option<usize> {
    // Prefer a `kong` that a start verb follows: in `su-exec kong kong start`, the first is a user.
    words
        .array_windows()
        .position(|[program, verb]| is_kong(program) && (verb == "docker-start" || verb == "start"))
        .or_else(|| words.iter().position(|word| is_kong(word)))
}

fn is_kong(word: &OsStr) -> bool {
    file_name(word) == Some("kong")
}

fn file_name(word: &OsStr) -> Option<&str> {
    Path::new(word).file_name()?.to_str()
}

/// The value of the last option with one of these names: `NAME VALUE` or `NAME=VALUE`.
fn find_option(args: &[OsString], names: &[&str]) -> Option<PathBuf> {
    args.iter().enumerate().rev().find_map(|(index, word)| {
        let after_name = names
            .iter()
            .find_map(|name| word.as_bytes().strip_prefix(name.as_bytes()))?;
        match after_name {
            [] => args.get(index + 1).map(PathBuf::from),
            [b'=', value @ ..] => Some(OsStr::from_bytes(value).into()),
            _ => None,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn invocation(line: &str) -> Invocation {
        Invocation::of(&line.split(' ').map(OsString::from).collect::<Vec<_>>())
    }

    fn settings(conf: &str, variables: &[(&str, &str)]) -> KongSettings {
        let variables = variables
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        KongSettings::new(conf.as_bytes(), variables.collect()).unwrap()
    }

    #[test]
    fn only_a_kong_in_the_foreground_is_a_node() {
        let defaults = settings("", &[]);
        let daemon_off = settings("", &[("KONG_NGINX_DAEMON", "off")]);
        let daemon_on = settings("", &[("KONG_NGINX_DAEMON", "on")]);

        // The entrypoint keeps Kong in the foreground, unless the variable asks for a daemon.
        assert!(invocation("/docker-entrypoint.sh kong docker-start").is_node(&defaults));
        assert!(invocation("/bin/bash /entrypoint.sh kong start").is_node(&defaults));
        assert!(!invocation("/entrypoint.sh kong start").is_node(&daemon_on));

        // Without the entrypoint, a setting has to turn the daemon off.
        let start = invocation("kong start");
        assert!(!start.is_node(&defaults));
        assert!(invocation("su-exec kong /usr/local/bin/kong start").is_node(&daemon_off));
        assert!(start.is_node(&settings("nginx_daemon = off", &[])));
        assert!(start.is_node(&settings("nginx_main_daemon = off", &[])));

        // The variable wins over kong.conf.
        let overridden = settings("nginx_daemon = off", &[("KONG_NGINX_DAEMON", "on")]);
        assert!(!start.is_node(&overridden));

        // These commands do not start Kong.
        assert!(!invocation("/entrypoint.sh kong migrations up").is_node(&daemon_off));
        assert!(!invocation("/entrypoint.sh /bin/bash -c start").is_node(&daemon_off));
        assert!(!invocation("kong").is_node(&daemon_off));
    }

    #[test]
    fn the_prefix_is_the_one_that_kong_takes() {
        let variable = &[("KONG_PREFIX", "/variable")][..];
        for (line, variables, prefix) in [
            ("kong start --prefix=/option", variable, "/option"),
            ("kong start", variable, "/variable"),
            ("kong start", &[], "/file"),
            ("/entrypoint.sh kong docker-start", &[], "/usr/local/kong"),
        ] {
            assert_eq!(
                invocation(line).prefix(&settings("prefix = /file", variables)),
                Path::new(prefix)
            );
        }
    }

    #[test]
    fn only_kongs_own_options_count() {
        let found = invocation(
            "tini -p SIGTERM -- /opt/kong start --nginx-conf-flags x --nginx-conf t -c k",
        );
        assert_eq!(found.bin, Some("/opt/kong".into()));
        assert_eq!(found.conf, Some("k".into()));
        assert_eq!(found.template, Some("t".into()));
        assert_eq!(found.prefix, None);
    }
}
