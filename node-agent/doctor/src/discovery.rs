//! Finds the Kong of a machine that is being set up, and the systemd unit that starts it.
//!
//! `kctl node init` writes the result into the agent's configuration. So this module uses more
//! evidence than [`locate`], the agent's quick guess at each start, and fails if in doubt.
//!
//! For each path, the first of these counts: the user's option, the start command in the unit, the
//! command line of a process above Kong's master, and Kong's default.
//!
//! The prefix is Kong's runtime directory. A `tree` is the processes of the running Kong, and is
//! `None` while Kong is down. Kong's version is not known yet, so files are read in the newest
//! format, that of `Dialect::default`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use kctl_conf_editor::dialect::Dialect;
use kctl_kong::admin_api::AdminCredentials;
use kctl_kong::conf::file::ConfFile;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::installation::locate;
use kctl_kong::process::unit::SystemdUnit;
use kctl_kong::process::{self, ProcessTree, working_directory};
use kctl_node_agent::config::KongSection;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use serde::Serialize;

use crate::gather::{KongLocation, gather, normalize_switch};
use crate::origin::{ConfOrigin, origin};

/// Time limit for one of Kong's commands.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// The Kong that was found.
#[derive(Clone, Debug, Serialize)]
pub struct DiscoveredKong {
    pub bin: PathBuf,
    pub conf: PathBuf,
    pub prefix: PathBuf,
    /// The nginx template from the user's options. The agent itself finds a template that Kong's
    /// start command names.
    pub nginx_conf: Option<PathBuf>,
    pub unit: Option<String>,
    pub is_running: bool,
}

/// A command line that starts Kong or prepares its prefix.
#[derive(Debug, PartialEq, Eq)]
struct StartCommand {
    bin: PathBuf,
    conf: Option<PathBuf>,
    prefix: Option<PathBuf>,
}

impl StartCommand {
    /// Parses a command line such as `sh -c /bin/kong start --conf '/a.conf';`. An interpreter or a
    /// wrapper may come before `kong`.
    fn parse(words: &[String]) -> Option<Self> {
        let kong_position = words
            .array_windows()
            .position(|[program, verb]| starts_kong(program, verb))?;
        let words = &words[kong_position..];
        Some(Self {
            bin: (&words[0]).into(),
            conf: find_path_option(words, ["-c", "--conf"]),
            prefix: find_path_option(words, ["-p", "--prefix"]),
        })
    }

    /// Makes the paths in the options absolute. Relative ones begin in `working_dir`.
    fn with_absolute_paths(self, working_dir: &Path) -> Self {
        Self {
            bin: self.bin,
            conf: self.conf.map(|path| working_dir.join(path)),
            prefix: self.prefix.map(|path| working_dir.join(path)),
        }
    }

    /// The start command in the command line of a process above Kong's master.
    fn of_ancestors(tree: &ProcessTree) -> Option<Self> {
        process::ancestor_commands(tree.master.pid)
            .into_iter()
            .find_map(|words| Self::parse(&words))
    }

    /// The first of the unit's commands that starts Kong. `KONG_PREFIX` may supply its prefix.
    fn of(unit: &SystemdUnit) -> Option<Self> {
        let start = unit
            .commands()
            .iter()
            .find_map(|words| Self::parse(words))?;
        let variable = unit
            .variables()
            .into_iter()
            .rfind(|(key, _)| key == "KONG_PREFIX");
        Some(Self {
            prefix: start.prefix.or(variable.map(|(_, prefix)| prefix.into())),
            ..start
        })
    }
}

fn starts_kong(program: &str, subcommand: &str) -> bool {
    Path::new(program).ends_with("kong") && matches!(subcommand, "start" | "restart" | "prepare")
}

/// The word after the option with one of these `names`, without a shell's punctuation.
fn find_path_option(words: &[String], names: [&str; 2]) -> Option<PathBuf> {
    let [_, value] = words
        .array_windows()
        .find(|[option, _]| names.contains(&option.as_str()))?;
    Some(value.trim_matches(['"', '\'', ';']).into())
}

fn not_located(why: impl Into<String>, option: &str) -> Fault {
    Fault::new(Code::KONG_NOT_LOCATED, why).hint(format!("name it with {option}"))
}

/// Finds the paths that the user's `options` leave open.
///
/// # Errors
/// `KONG_NOT_FOUND`, `KONG_NOT_LOCATED`, `CONF_MISSING`.
pub async fn find_kong(options: &KongSection) -> Result<DiscoveredKong, Fault> {
    let known_prefix = find_prefix(options)?;
    let tree = known_prefix.as_deref().and_then(ProcessTree::of);
    let unit = find_unit(known_prefix.as_deref(), tree.as_ref());

    let unit_start = unit.as_ref().and_then(StartCommand::of);
    let bin = find_executable(options, unit_start.as_ref())?;
    let working_dir = find_working_dir(known_prefix.as_deref(), unit.as_ref());
    let start = match (unit_start, &tree) {
        (Some(start), _) => Some(start.with_absolute_paths(&working_dir)),
        (None, Some(tree)) => find_start_in_processes(tree, &working_dir, options)?,
        (None, None) => None,
    };

    let mut location = choose_paths(options, bin, known_prefix, start.as_ref());
    // A start command without `--conf` proves that Kong reads the default file. Without any command
    // or option, the default needs other evidence.
    let is_conf_certain = options.conf.is_some() || start.is_some();
    if !is_conf_certain {
        location.conf = guess_conf(&location, tree.is_some()).await?;
    }
    ensure_files_exist(&location)?;

    Ok(DiscoveredKong {
        prefix: location.prefix(Dialect::default().grammar),
        unit: unit.and_then(|unit| unit.name()),
        is_running: tree.is_some(),
        bin: location.bin,
        conf: location.conf,
        nginx_conf: location.nginx_conf,
    })
}

/// Takes from the start command the paths that are still unknown. If that names no kong.conf
/// either, takes Kong's default one.
fn choose_paths(
    options: &KongSection,
    bin: PathBuf,
    known_prefix: Option<PathBuf>,
    start: Option<&StartCommand>,
) -> KongLocation {
    let start_conf = start.and_then(|start| start.conf.clone());
    let start_prefix = start.and_then(|start| start.prefix.clone());
    let named_conf = options.conf.clone().or(start_conf);
    KongLocation {
        conf: named_conf.unwrap_or_else(locate::conf),
        prefix: known_prefix.or(start_prefix),
        bin,
        nginx_conf: options.nginx_conf.clone(),
        // No token, certificate or key for the Admin API is configured yet.
        credentials: AdminCredentials::new(None, None, None),
        limit: COMMAND_TIMEOUT,
        surroundings: Default::default(),
    }
}

/// The directory that Kong runs in, or would be started in.
fn find_working_dir(prefix: Option<&Path>, unit: Option<&SystemdUnit>) -> PathBuf {
    match prefix {
        Some(prefix) => working_directory::of(prefix),
        None => unit
            .and_then(SystemdUnit::directory)
            .unwrap_or_else(|| "/".into()),
    }
}

/// Finds the start command in the processes above Kong's master. Checks the kong.conf that it
/// names, unless the user's option overrides that.
fn find_start_in_processes(
    tree: &ProcessTree,
    working_dir: &Path,
    options: &KongSection,
) -> Result<Option<StartCommand>, Fault> {
    let Some(start) = StartCommand::of_ancestors(tree) else {
        return Ok(None);
    };
    let start = start.with_absolute_paths(working_dir);
    // Only a master that does not run as root may have a forged command line above it.
    if options.conf.is_none()
        && tree.rights.drops_root()
        && let Some(conf) = &start.conf
    {
        check_conf_from_process(conf, tree.rights.user)?;
    }
    Ok(Some(start))
}

/// Finds the prefix from the options, or that of the running Kong. `None` if neither tells.
fn find_prefix(options: &KongSection) -> Result<Option<PathBuf>, Fault> {
    let prefix = options
        .prefix
        .clone()
        .or_else(|| prefix_of(options.conf.as_deref()?));
    if prefix.is_some() {
        return Ok(prefix);
    }
    let is_any_kong_running = !process::prefixes().is_empty();
    if !is_any_kong_running {
        return Ok(None);
    }
    locate::prefix()
        .map(Some)
        .map_err(|fault| not_located(fault.message, "--prefix"))
}

fn ensure_files_exist(location: &KongLocation) -> Result<(), Fault> {
    let mut required = Vec::new();
    // A kong.conf in a default place may be missing: Kong reads it once the agent has created it.
    if !locate::is_default_conf_path(&location.conf) {
        required.push(&location.conf);
    }
    required.extend(&location.nginx_conf);

    let Some(missing) = required.into_iter().find(|path| !path.is_file()) else {
        return Ok(());
    };
    let fault = Fault::new(
        Code::CONF_MISSING,
        format!("there is no file {}", missing.display()),
    );
    Err(fault.hint("name the files that Kong is started with: --conf, --nginx-conf"))
}

/// Checks a kong.conf whose path comes only from the command line of a process. Kong's user can
/// forge that command line, and must not be able to make root edit an arbitrary file.
fn check_conf_from_process(conf: &Path, kong_user: u32) -> Result<(), Fault> {
    let file = match ConfFile::read(conf, Dialect::default().grammar) {
        Ok(file) => file,
        // `ensure_files_exist` decides whether the file may be missing.
        Err(failure) if failure.code == Code::CONF_MISSING => return Ok(()),
        // The agent would edit the file as soon as it becomes readable.
        Err(failure) => {
            let why = format!(
                "Kong's command line names {}, which kctl cannot read as a kong.conf ({})",
                conf.display(),
                failure.code
            );
            return Err(not_located(why, "--conf"));
        }
    };
    // The file is trusted if Kong's user owns it anyway, or if it is clearly a kong.conf.
    let (owner, _group) = file.owner;
    if owner == kong_user || file.is_clearly_kongs() {
        return Ok(());
    }
    let why = format!(
        "Kong's command line names {}, which does not look like a kong.conf",
        conf.display()
    );
    Err(not_located(why, "--conf"))
}

/// The prefix that the file names, if Kong has used it. So a kong.conf is enough to choose one of
/// several Kongs.
fn prefix_of(conf: &Path) -> Option<PathBuf> {
    let dialect = Dialect::default();
    let written = ConfFile::read(conf, dialect.grammar)
        .ok()?
        .conf
        .get("prefix")?;
    // Collecting the components drops a trailing or doubled `/`.
    let prefix: PathBuf = Path::new(&written).components().collect();
    (prefix.is_absolute() && KongEnv::path(&prefix, &dialect).exists()).then_some(prefix)
}

/// The unit of the running Kong, else the one of Kong's package.
fn find_unit(prefix: Option<&Path>, tree: Option<&ProcessTree>) -> Option<SystemdUnit> {
    // A Kong that was started from a shell is in that shell's unit, such as ssh.service. Ignore
    // such a unit, because the setup would treat it as Kong's and add a command to it.
    let running = tree.and_then(|tree| {
        let master = tree.master.pid;
        SystemdUnit::of_process(master)
            .filter(|unit| unit.main_pid() == Some(master) || StartCommand::of(unit).is_some())
    });
    running.or_else(|| SystemdUnit::packaged().find(|unit| may_start_prefix(unit, prefix)))
}

/// False only if the unit is known to start a Kong with another prefix.
fn may_start_prefix(unit: &SystemdUnit, prefix: Option<&Path>) -> bool {
    let unit_prefix = StartCommand::of(unit).and_then(|start| start.prefix);
    match (unit_prefix, prefix) {
        (Some(unit_prefix), Some(prefix)) => process::is_same_path(&unit_prefix, prefix),
        _ => true,
    }
}

fn find_executable(
    options: &KongSection,
    unit_start: Option<&StartCommand>,
) -> Result<PathBuf, Fault> {
    let unit_bin = unit_start
        .map(|start| start.bin.clone())
        .filter(|bin| bin.is_absolute());
    let named_bin = options.bin.clone().or(unit_bin);
    let why = match named_bin.or_else(|| locate::bin().ok()) {
        Some(bin) if bin.is_file() => return Ok(bin),
        Some(bin) => format!("there is no file {}", bin.display()),
        None => "`kong` is not in PATH".into(),
    };
    Err(Fault::new(Code::KONG_NOT_FOUND, why)
        .hint("install Kong first, or name its executable with --kong"))
}

/// The kong.conf of a Kong whose start command is not visible: the usual one, unless the running
/// settings contradict it.
async fn guess_conf(location: &KongLocation, is_running: bool) -> Result<PathBuf, Fault> {
    let usual = location.conf.display();
    if !location.conf.is_file() {
        return Err(not_located(
            format!("there is no {usual}, and no command shows which file Kong reads"),
            &format!("--conf; for a Kong that has only variables: --conf {usual}"),
        ));
    }
    if !is_running || runs_as_written(location) == Some(true) {
        return Ok(location.conf.clone());
    }

    // The settings differ from the file. Run the doctor's full examination, without progress
    // output, to find out where they came from.
    match origin(&gather(location, &|_| {}).await) {
        ConfOrigin::OtherConf(Some(other)) => Ok(other),
        ConfOrigin::OtherConf(None) => Err(not_located(
            format!("the running Kong was started with another file than {usual}"),
            "--conf",
        )),
        ConfOrigin::Conf | ConfOrigin::EditedConf | ConfOrigin::Environment => {
            Ok(location.conf.clone())
        }
    }
}

/// Whether Kong runs with every value of the file. This needs none of Kong's commands, which take
/// seconds. `None` if the file or the running settings cannot be read.
fn runs_as_written(location: &KongLocation) -> Option<bool> {
    let dialect = Dialect::default();
    let written = ConfFile::read(&location.conf, dialect.grammar)
        .ok()?
        .conf
        .to_map();
    let prepared = KongEnv::read(&location.prefix(dialect.grammar), &dialect).ok()?;

    let normalize = |value: &str| {
        normalize_switch(value)
            .trim_end_matches('/')
            .replace(' ', "")
    };
    let is_in_effect = |(key, value): (&String, &String)| {
        prepared
            .get(key)
            .is_some_and(|running| normalize(running) == normalize(value))
    };
    Some(
        written
            .iter()
            .filter(|(_, value)| !value.is_empty())
            .all(is_in_effect),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_command_names_executable_conf_and_prefix() {
        let parse = |line: &str| {
            StartCommand::parse(&line.split(' ').map(str::to_owned).collect::<Vec<_>>())
        };
        let start = |conf: Option<&str>, prefix: Option<&str>| {
            Some(StartCommand {
                bin: "/bin/kong".into(),
                conf: conf.map(Into::into),
                prefix: prefix.map(Into::into),
            })
        };

        assert_eq!(parse("/bin/kong prepare -p /k"), start(None, Some("/k")));
        assert_eq!(
            parse("sh -c /bin/kong start --conf '/a.conf';"),
            start(Some("/a.conf"), None)
        );
        assert_eq!(parse("nginx -p /usr/local/kong -c nginx.conf"), None);
        assert_eq!(parse("/bin/kong stop"), None);
    }

    #[test]
    fn a_conf_that_only_a_process_names_must_be_readable() {
        let directory = tempfile::tempdir().unwrap();
        let conf = directory.path().join("other");
        let kong_user = 12_345;
        assert!(check_conf_from_process(&conf, kong_user).is_ok());

        std::fs::write(&conf, "").unwrap();
        let fault = check_conf_from_process(&conf, kong_user).unwrap_err();
        assert_eq!(fault.code, Code::KONG_NOT_LOCATED);
    }
}
