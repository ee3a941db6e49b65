//! Turns the command line of a user's plugin server into arguments for kctl's.

use std::fs;
use std::path::Path;

use kctl_kong::servers::keeper::PREFIX_FLAG;
use kctl_protocol::name::PluginName;
use procfs::process::Process;

const MASK: &str = "***";
/// Parts of the name of a flag whose value may be a secret.
const SECRET_WORDS: [&str; 9] = [
    "cred", "dsn", "hmac", "key", "pass", "pwd", "salt", "secret", "token",
];
/// So many letters and digits in a row are more likely a key than a word.
const OPAQUE_LEN: usize = 20;

/// The command line of a process. Unlike [`Process::cmdline`], this keeps empty arguments.
pub(super) fn read_command(process: &Process) -> Option<Vec<String>> {
    let line = fs::read_to_string(format!("/proc/{}/cmdline", process.pid())).ok()?;
    Some(
        line.strip_suffix('\0')?
            .split('\0')
            .map(str::to_owned)
            .collect(),
    )
}

/// The words of a start command; `None` unless it only runs the plugin's executable.
pub(super) fn split_command(command: &str, plugin: &PluginName) -> Option<Vec<String>> {
    let words = shlex::split(command)?;
    let needs_shell = command.contains(['$', '`', ';', '&', '|', '<', '>', '*', '~']);
    let runs_plugin = Path::new(words.first()?).ends_with(plugin.as_str());
    (runs_plugin && !needs_shell).then_some(words)
}

/// Drops the program, and the flag `-kong-prefix` with the directory of its socket. Relative paths
/// get `directory` before them, because kctl's server runs elsewhere. In `/opt`:
///
/// ```text
/// gate -kong-prefix /tmp -rules=rules.json  ->  -rules=/opt/rules.json
/// ```
pub(super) fn make_portable(command: &[String], directory: &Path) -> Vec<String> {
    let mut args = Vec::new();
    let mut words = command.iter().skip(1);
    while let Some(word) = words.next() {
        let (flag, value) = split_flag(word);
        // Go accepts a flag with two dashes too.
        if flag.trim_matches(['-', '=']) == PREFIX_FLAG.trim_start_matches('-') {
            let is_value_in_next_word = !flag.ends_with('=');
            if is_value_in_next_word {
                words.next();
            }
            continue;
        }
        let path = directory.join(value);
        if is_likely_path(value, &path) {
            args.push(format!("{flag}{}", path.display()));
        } else {
            args.push(word.clone());
        }
    }
    args
}

/// Whether the argument `value`, which would lead to `path`, is meant as a path. A plain word may
/// equal a file's name by chance, so a path needs a dot or a slash.
fn is_likely_path(value: &str, path: &Path) -> bool {
    if value.contains('.') && path.exists() {
        return true;
    }
    // With a slash, the file itself need not exist yet.
    value.contains('/') && path.parent().is_some_and(Path::is_dir)
}

/// Replaces each value that may be a secret, because every viewer can read a node's status.
pub(super) fn mask_secrets(args: &[String]) -> Vec<String> {
    let mut last_flag = String::new();
    let mut masked = Vec::new();
    for arg in args {
        let (flag, value) = split_flag(arg);
        if !flag.is_empty() {
            last_flag = flag.to_ascii_lowercase();
        }
        // The path of a file is no secret, even after a flag such as `-key`.
        let is_secret =
            !value.is_empty() && !Path::new(value).is_file() && may_be_secret(&last_flag, value);
        masked.push(format!("{flag}{}", if is_secret { MASK } else { value }));
    }
    masked
}

fn may_be_secret(flag: &str, value: &str) -> bool {
    let text = format!("{flag} {}", value.to_ascii_lowercase());
    let mut runs = value.split(|c: char| !c.is_ascii_alphanumeric());
    let may_be_url_with_password = value.contains('@');
    SECRET_WORDS.iter().any(|word| text.contains(word))
        || may_be_url_with_password
        || runs.any(|run| run.len() >= OPAQUE_LEN)
}

/// Splits `-mode=on` into `-mode=` and `on`. Either part may be empty.
fn split_flag(word: &str) -> (&str, &str) {
    if !word.starts_with('-') {
        return ("", word);
    }
    word.split_at(word.find('=').map_or(word.len(), |at| at + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<String> {
        shlex::split(line).unwrap()
    }

    #[test]
    fn the_socket_is_dropped_and_relative_files_stay_reachable() {
        for prefix in ["-kong-prefix /tmp", "--kong-prefix=/tmp", ""] {
            let command = words(&format!(
                "gate {prefix} -mode '' -hosts=etc/passwd -rate 0.5"
            ));
            assert_eq!(
                make_portable(&command, Path::new("/")),
                words("-mode '' -hosts=/etc/passwd -rate 0.5")
            );
        }
    }

    #[test]
    fn likely_secrets_are_masked() {
        let args = words("-mode on -apiKey abc -token=x -db u:p@host -key-file /etc/passwd");
        assert_eq!(
            mask_secrets(&args),
            words("-mode on -apiKey *** -token=*** -db *** -key-file /etc/passwd")
        );
    }

    #[test]
    fn a_script_hides_the_arguments() {
        let plugin = PluginName::parse("gate").unwrap();
        for command in ["/opt/start.sh", "env A=1 /opt/gate", "/opt/gate $FLAGS"] {
            assert_eq!(split_command(command, &plugin), None, "{command}");
        }
    }
}
