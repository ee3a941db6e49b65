//! Finds the Kong of a machine that is being set up, and the systemd unit that starts it.
//!
//! The result goes into the agent's configuration. So this takes more evidence into account than [`locate`], which
//! guesses at each start, and it fails where the evidence contradicts a guess.

use std::path::{Path, PathBuf};
use std::time::Duration;

use kctl_conf_editor::dialect::Dialect;
use kctl_node_agent::config::KongSection;
use kctl_node_agent::gateway::Credentials;
use kctl_node_agent::gateway::conf::file::ConfFile;
use kctl_node_agent::gateway::conf::kong_env::KongEnv;
use kctl_node_agent::gateway::installation::locate;
use kctl_node_agent::gateway::process::unit::Unit;
use kctl_node_agent::gateway::process::{self, ProcessTree, working_directory};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use serde::Serialize;

use crate::gather::{KongLocation, gather, plain};
use crate::origin::{Origin, origin};

/// Time limit for one of Kong's commands.
const LIMIT: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, Serialize)]
pub struct Installation {
    pub bin: PathBuf,
    pub conf: PathBuf,
    pub prefix: PathBuf,
    /// Only a template that was named; the agent finds a visible one by itself.
    pub nginx_conf: Option<PathBuf>,
    pub unit: Option<String>,
    pub is_running: bool,
}

/// A command line that starts Kong or prepares its prefix.
#[derive(Debug, PartialEq, Eq)]
struct Start {
    bin: PathBuf,
    conf: Option<PathBuf>,
    prefix: Option<PathBuf>,
}

impl Start {
    /// An interpreter or a wrapper may come before `kong`.
    fn parse(words: &[String]) -> Option<Self> {
        let starts = |pair: &[String]| {
            Path::new(&pair[0]).ends_with("kong")
                && matches!(pair[1].as_str(), "start" | "restart" | "prepare")
        };
        let words = &words[words.windows(2).position(starts)?..];
        let option = |names: [&str; 2]| {
            let value = words
                .windows(2)
                .find(|pair| names.contains(&pair[0].as_str()))?;
            Some(PathBuf::from(value[1].trim_matches(['"', '\'', ';'])))
        };
        Some(Self {
            bin: (&words[0]).into(),
            conf: option(["-c", "--conf"]),
            prefix: option(["-p", "--prefix"]),
        })
    }

    fn of(unit: &Unit) -> Option<Self> {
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

fn not_located(why: impl Into<String>, option: &str) -> Fault {
    Fault::new(Code::KONG_NOT_LOCATED, why).hint(format!("name it with {option}"))
}

/// Completes `told`.
///
/// # Errors
/// `KONG_NOT_FOUND`, `KONG_NOT_LOCATED`, `CONF_MISSING`.
pub async fn kong(told: &KongSection) -> Result<Installation, Fault> {
    let known = match told
        .prefix
        .clone()
        .or_else(|| prefix_of(told.conf.as_deref()?))
    {
        Some(prefix) => Some(prefix),
        None if process::prefixes().is_empty() => None,
        None => Some(locate::prefix().map_err(|fault| not_located(fault.message, "--prefix"))?),
    };
    let tree = known.as_deref().and_then(ProcessTree::of);
    let unit = unit(known.as_deref(), tree.as_ref());
    let above = tree
        .iter()
        .flat_map(|tree| process::commands_above(tree.master.pid));
    let in_unit = unit.as_ref().and_then(Start::of);
    let bin = bin(told, in_unit.as_ref())?;
    let is_from_title = in_unit.is_none() && told.conf.is_none();
    let start = in_unit.or_else(|| above.into_iter().find_map(|words| Start::parse(&words)));

    let directory = known
        .as_deref()
        .map(working_directory::of)
        .or_else(|| unit.as_ref()?.directory());
    let absolute = |path: &PathBuf| directory.as_deref().unwrap_or(Path::new("/")).join(path);
    let named = told
        .conf
        .clone()
        .or_else(|| start.as_ref()?.conf.as_ref().map(absolute));
    if is_from_title
        && let Some(conf) = &named
        && let Some(tree) = &tree
    {
        check_title(conf, tree)?;
    }
    let mut place = KongLocation {
        conf: named.clone().unwrap_or_else(locate::conf),
        prefix: known.or_else(|| start.as_ref()?.prefix.as_ref().map(absolute)),
        bin,
        nginx_conf: told.nginx_conf.clone(),
        credentials: Credentials::new(None, None, None),
        limit: LIMIT,
        surroundings: Default::default(),
    };

    if named.is_none() && start.is_none() {
        place.conf = guess_conf(&place, tree.is_some()).await?;
    }
    // Kong reads a usual file once the agent has created it. Any other must exist.
    let required = [&place.conf]
        .into_iter()
        .filter(|conf| !locate::is_usual(conf))
        .chain(&place.nginx_conf);
    if let Some(missing) = required.into_iter().find(|path| !path.is_file()) {
        let fault = Fault::new(
            Code::CONF_MISSING,
            format!("there is no file {}", missing.display()),
        );
        return Err(fault.hint("name the files that Kong is started with: --conf, --nginx-conf"));
    }

    Ok(Installation {
        prefix: place.prefix(Dialect::default().grammar),
        unit: unit.and_then(|unit| unit.name()),
        is_running: tree.is_some(),
        bin: place.bin,
        conf: place.conf,
        nginx_conf: place.nginx_conf,
    })
}

/// Kong's user chooses the titles of its processes, and must not make root edit just any file.
fn check_title(conf: &Path, tree: &ProcessTree) -> Result<(), Fault> {
    let is_doubtful = |file: ConfFile| file.owner.0 != tree.rights.user && !file.is_clearly_kongs();
    if tree.rights.drops_root()
        && ConfFile::read(conf, Dialect::default().grammar).is_ok_and(is_doubtful)
    {
        return Err(not_located(
            format!(
                "Kong's command line names {}, which does not look like a kong.conf",
                conf.display()
            ),
            "--conf",
        ));
    }
    Ok(())
}

/// The prefix that the file names, if Kong has used it. So a kong.conf is enough to choose one of several Kongs.
fn prefix_of(conf: &Path) -> Option<PathBuf> {
    let dialect = Dialect::default();
    let written = ConfFile::read(conf, dialect.grammar)
        .ok()?
        .conf
        .get("prefix")?;
    let prefix: PathBuf = Path::new(&written).components().collect();
    (prefix.is_absolute() && KongEnv::path(&prefix, &dialect).exists()).then_some(prefix)
}

/// The unit of the running Kong, else the one of Kong's package.
fn unit(prefix: Option<&Path>, tree: Option<&ProcessTree>) -> Option<Unit> {
    // A Kong from a shell is in the unit of that shell, such as ssh.service, which must not get the boot gate.
    let running = tree.and_then(|tree| {
        let master = tree.master.pid;
        Unit::of_process(master)
            .filter(|unit| unit.main_pid() == Some(master) || Start::of(unit).is_some())
    });
    let fits = |unit: &Unit| {
        let theirs = Start::of(unit).and_then(|start| start.prefix);
        theirs
            .zip(prefix)
            .is_none_or(|(theirs, prefix)| process::is_same(&theirs, prefix))
    };
    running.or_else(|| Unit::packaged().find(fits))
}

fn bin(told: &KongSection, in_unit: Option<&Start>) -> Result<PathBuf, Fault> {
    let in_unit = in_unit
        .map(|start| start.bin.clone())
        .filter(|bin| bin.is_absolute());
    let why = match told.bin.clone().or(in_unit).or_else(|| locate::bin().ok()) {
        Some(bin) if bin.is_file() => return Ok(bin),
        Some(bin) => format!("there is no file {}", bin.display()),
        None => "`kong` is not in PATH".into(),
    };
    Err(Fault::new(Code::KONG_NOT_FOUND, why)
        .hint("install Kong first, or name its executable with --kong"))
}

/// The kong.conf of a Kong whose start command is not visible: the usual one, unless the running settings contradict it.
async fn guess_conf(place: &KongLocation, is_running: bool) -> Result<PathBuf, Fault> {
    let usual = place.conf.display();
    if !place.conf.is_file() {
        return Err(not_located(
            format!("there is no {usual}, and no command shows which file Kong reads"),
            &format!("--conf; for a Kong that has only variables: --conf {usual}"),
        ));
    }
    if !is_running || runs_as_written(place) == Some(true) {
        return Ok(place.conf.clone());
    }

    match origin(&gather(place, &|_| {}).await) {
        Origin::OtherConf(Some(other)) => Ok(other),
        Origin::OtherConf(None) => Err(not_located(
            format!("the running Kong was started with another file than {usual}"),
            "--conf",
        )),
        Origin::Conf | Origin::Unloaded | Origin::Environment => Ok(place.conf.clone()),
    }
}

/// Whether Kong runs with every value of the file. This needs none of Kong's commands, which take seconds.
fn runs_as_written(place: &KongLocation) -> Option<bool> {
    let dialect = Dialect::default();
    let written = ConfFile::read(&place.conf, dialect.grammar)
        .ok()?
        .conf
        .to_map();
    let prepared = KongEnv::read(&place.prefix(dialect.grammar), &dialect).ok()?;

    let bare = |value: &str| plain(value).trim_end_matches('/').replace(' ', "");
    let is_running = |(key, value): (&String, &String)| {
        prepared
            .get(key)
            .is_some_and(|running| bare(running) == bare(value))
    };
    Some(
        written
            .iter()
            .filter(|(_, value)| !value.is_empty())
            .all(is_running),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_command_names_executable_conf_and_prefix() {
        let parse =
            |line: &str| Start::parse(&line.split(' ').map(str::to_owned).collect::<Vec<_>>());
        let start = |conf: Option<&str>, prefix: Option<&str>| {
            Some(Start {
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
}
