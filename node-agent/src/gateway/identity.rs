//! Answers who Kong is: the user, groups, capabilities and variables of its master. Every command of Kong runs as that (I26).

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kctl_net::tls::write_private;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::kong::KongConfig;
use super::process::start_environment::Variables;
use super::process::unit::Unit;
use super::process::{self, ProcessId, ProcessTree, supervised};
use crate::durable::read_json;
use crate::rights::{Rights, find_group};

/// In the agent's state directory.
const LAST_MASTER: &str = "master.json";
/// How long an answer about a stopped Kong is reused. Each new one asks systemd.
const VALID_WHILE_DOWN: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub struct Identity {
    pub rights: Rights,
    pub source: Source,
    /// The variables that the source shows.
    pub variables: Variables,
}

/// Where the answer comes from, in order of preference.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The running master.
    Master,
    /// The running master, whose memory kctl may not read. The variables are those of its unit.
    ClosedMaster,
    /// The systemd unit that starts Kong.
    Unit,
    /// The last master that the agent saw.
    LastMaster,
    /// The owner of Kong's files. Kong's package gives them to `kong` even if the master runs as root.
    Guess,
    /// This process: it starts Kong, or no other user owns any of Kong's files.
    Own,
}

/// The content of [`LAST_MASTER`].
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LastMaster {
    prefix: PathBuf,
    rights: Rights,
    variables: Variables,
    /// The unit that had started it with these rights.
    unit: Option<String>,
}

/// Where to look for the answer.
#[derive(Clone, Copy, Debug)]
pub struct Clues<'a> {
    pub bin: &'a Path,
    pub conf: &'a Path,
    pub prefix: &'a Path,
    pub state_dir: &'a Path,
}

impl Identity {
    pub fn own() -> Self {
        Self {
            rights: Rights::own(),
            source: Source::Own,
            variables: Variables::new(),
        }
    }

    pub fn find(clues: Clues<'_>, tree: Option<&ProcessTree>) -> Self {
        tree.map_or_else(|| Self::of_next_start(clues), Self::of_master)
    }

    fn of_master(tree: &ProcessTree) -> Self {
        let pid = tree.master.pid;
        let (source, variables) = match process::start_variables(pid) {
            Some(variables) => (Source::Master, variables),
            None => (
                Source::ClosedMaster,
                unit_of(tree)
                    .map(|unit| unit.variables())
                    .unwrap_or_default(),
            ),
        };
        Self {
            rights: tree.rights.clone(),
            source,
            variables: variables.into_iter().collect(),
        }
    }

    fn of_next_start(clues: Clues<'_>) -> Self {
        let last = clues.last_master();
        let its_unit = last
            .as_ref()
            .and_then(|last| Unit::named(last.unit.as_deref()?));
        // Kong's package brings a unit even where another supervisor starts Kong, perhaps as another user.
        let packaged =
            || Unit::of(clues.prefix, None).filter(|unit| last.is_none() || unit.is_in_use());
        if let Some(unit) = its_unit.or_else(packaged)
            && let Some(rights) = unit.rights()
        {
            return Self {
                rights,
                source: Source::Unit,
                variables: unit.variables().into_iter().collect(),
            };
        }
        if let Some(LastMaster {
            rights, variables, ..
        }) = last
        {
            return Self {
                rights,
                source: Source::LastMaster,
                variables,
            };
        }
        match clues.other_owner() {
            Some(owner) => Self {
                rights: Rights::of_owner(owner),
                source: Source::Guess,
                ..Self::own()
            },
            None => Self::own(),
        }
    }

    /// The variables that plugins find in Kong. If the master does not show them, those of this process fill in, unless that would
    /// give root's variables to another user.
    pub fn likely_variables(&self) -> Variables {
        let known = self.variables.clone();
        let own = process::in_text(std::env::vars_os()).filter(|_| !self.rights.drops_root());
        match self.source {
            Source::Master => known,
            // The script that runs the boot gate may have newer values.
            Source::LastMaster => known.into_iter().chain(own).collect(),
            Source::ClosedMaster | Source::Unit | Source::Guess | Source::Own => {
                own.chain(known).collect()
            }
        }
    }

    /// Leaves out the variables that Kong's user may not see: it can read those of every process that runs as that user.
    pub fn without_roots(&self, variables: &Variables) -> Variables {
        let mut variables = variables.clone();
        if self.rights.drops_root() && !supervised::is_supervised() {
            variables.retain(|name, value| self.variables.get(name) == Some(value));
        }
        variables
    }

    /// The user of the workers under nginx's directive `user NAME [GROUP]`, or under Kong's default.
    pub fn workers(&self, directive: Option<&str>) -> Rights {
        // Only a master that is root changes the user.
        if self.rights.user != 0 {
            return self.rights.clone();
        }
        let mut names = directive.unwrap_or("kong").split_whitespace();
        match names.next().and_then(Rights::of_account) {
            Some(account) => Rights {
                group: names.next().and_then(find_group).unwrap_or(account.group),
                ..account
            },
            None => Rights::of_account("nobody").unwrap_or_else(|| self.rights.clone()),
        }
    }

    /// Says that the user is a guess, if it is.
    pub fn doubt(&self) -> Option<String> {
        (self.source == Source::Guess).then(|| {
            format!(
                "kctl guessed from the owner of Kong's files that Kong runs as user {}",
                self.rights.user
            )
        })
    }
}

/// The unit of the master, unless it is another user's. A deployment's unit may start Kong through `su`.
fn unit_of(tree: &ProcessTree) -> Option<Unit> {
    Unit::of_process(tree.master.pid).filter(|unit| {
        unit.rights()
            .is_some_and(|its| its.user == tree.rights.user)
    })
}

impl Clues<'_> {
    fn last_master(&self) -> Option<LastMaster> {
        read_json::<LastMaster>(&self.state_dir.join(LAST_MASTER))
            .filter(|last| process::is_same(&last.prefix, self.prefix))
    }

    /// The owner of any of these files decides what Kong's commands do, so they must not run as root.
    fn other_owner(&self) -> Option<(u32, u32)> {
        let own = rustix::process::geteuid();
        let prepared = self.prefix.join(".kong_env");
        let mut paths = vec![prepared.as_path()];
        if own.is_root() {
            paths.extend([self.prefix, self.conf, self.bin]);
            paths.extend([self.conf, self.bin].into_iter().filter_map(Path::parent));
        }
        let files = paths
            .into_iter()
            .flat_map(|path| [fs::symlink_metadata(path), fs::metadata(path)]);
        files
            .flatten()
            .map(|file| (file.uid(), file.gid()))
            .find(|(user, _)| *user != own.as_raw())
    }

    fn remember(&self, identity: &Identity, tree: &ProcessTree) {
        let last = LastMaster {
            prefix: self.prefix.to_owned(),
            rights: identity.rights.clone(),
            variables: identity.variables.clone(),
            unit: unit_of(tree)
                .filter(|unit| unit.main_pid() == Some(tree.master.pid))
                .and_then(|unit| unit.name()),
        };
        if self.last_master().as_ref() != Some(&last)
            && let Err(error) = write_private(
                &self.state_dir.join(LAST_MASTER),
                &serde_json::to_vec(&last).unwrap_or_default(),
            )
        {
            tracing::warn!(%error, "cannot record the user of Kong's master");
        }
    }
}

impl KongConfig {
    pub fn clues(&self) -> Clues<'_> {
        Clues {
            bin: &self.bin,
            conf: &self.conf,
            prefix: &self.prefix,
            state_dir: &self.state_dir,
        }
    }
}

/// The agent's last answer. It also records each new master for the time when Kong is down.
#[derive(Debug, Default)]
pub struct IdentityCache(Mutex<Option<Answer>>);

#[derive(Debug)]
struct Answer {
    identity: Arc<Identity>,
    master: Option<ProcessId>,
    found: Instant,
}

impl IdentityCache {
    pub fn of(&self, config: &KongConfig, tree: Option<&ProcessTree>) -> Arc<Identity> {
        let master = tree.map(|tree| tree.master);
        let mut known = self.0.lock();
        known.take_if(|known| {
            known.master != master || (master.is_none() && known.found.elapsed() > VALID_WHILE_DOWN)
        });
        let find = || {
            // `run` has Kong's user and variables at every start, so it needs no record.
            let is_supervised = config.starts_kong || supervised::is_supervised();
            let identity = match tree {
                None if is_supervised => Identity::own(),
                _ => Identity::find(config.clues(), tree),
            };
            if !is_supervised && let Some(tree) = tree {
                config.clues().remember(&identity, tree);
            }
            Answer {
                identity: identity.into(),
                master,
                found: Instant::now(),
            }
        };
        known.get_or_insert_with(find).identity.clone()
    }
}
