//! Finds the user, groups, capabilities and variables of Kong's master.
//!
//! Every command of Kong runs with that identity (invariant I26 in invariants.md). While Kong
//! runs, it is read from the master. While Kong is down, it comes from the best available
//! [`IdentitySource`].

mod cache;
mod needed;

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use kctl_host::durable::read_json;
use kctl_host::rights::{Rights, find_group};
use kctl_net::tls::write_private;
use serde::{Deserialize, Serialize};

pub use self::cache::IdentityCache;
use crate::environment::Variables;
use crate::process::unit::SystemdUnit;
use crate::process::{self, ProcessTree, supervised};

/// The file in the agent's state directory that describes the last master.
const LAST_MASTER: &str = "master.json";

#[derive(Clone, Debug)]
pub struct KongIdentity {
    pub rights: Rights,
    pub source: IdentitySource,
    /// Kong's environment variables, as far as `source` reveals them.
    pub variables: Variables,
}

/// Where an identity comes from, in order of preference.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdentitySource {
    /// The running master.
    Master,
    /// The running master, whose memory kctl may not read. The variables are those of its unit.
    UnreadableMaster,
    /// The systemd unit that starts Kong.
    Unit,
    /// The last master that the agent saw.
    LastMaster,
    /// The owner of Kong's files. Kong's package gives them to `kong` even if the master runs as
    /// root.
    Guess,
    /// This process: it starts Kong, or no other user owns any of Kong's files.
    Own,
}

/// The content of [`LAST_MASTER`].
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LastMaster {
    prefix: PathBuf,
    rights: Rights,
    /// Only those that Kong needs.
    variables: Variables,
    /// The unit that had started it with these rights.
    unit: Option<String>,
    /// The keys in the plugins' references to vaults, as of the agent's last reading.
    #[serde(default)]
    vault_keys: BTreeSet<String>,
}

/// The paths from which the identity of a Kong that is down is inferred.
#[derive(Clone, Copy, Debug)]
pub struct KongPaths<'a> {
    pub bin: &'a Path,
    pub conf: &'a Path,
    pub prefix: &'a Path,
    pub state_dir: &'a Path,
}

impl KongIdentity {
    /// The identity of this process.
    pub fn own() -> Self {
        Self {
            rights: Rights::own(),
            source: IdentitySource::Own,
            variables: Variables::new(),
        }
    }

    /// The identity of the running master in `tree`, or of Kong's next start if it is down.
    pub fn find(paths: KongPaths<'_>, tree: Option<&ProcessTree>) -> Self {
        tree.map_or_else(|| Self::of_next_start(paths), Self::of_master)
    }

    /// Reads the master's variables from its process, or from its unit if that is not permitted.
    fn of_master(tree: &ProcessTree) -> Self {
        let pid = tree.master.pid;
        let (source, variables) = match process::start_variables(pid) {
            Some(variables) => (IdentitySource::Master, variables),
            None => (
                IdentitySource::UnreadableMaster,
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

    /// Infers the identity while Kong is down: from its systemd unit, else from the record of the
    /// last master, else from the owner of its files.
    fn of_next_start(paths: KongPaths<'_>) -> Self {
        let last = paths.last_master();
        if let Some(unit) = find_unit_of_next_start(paths.prefix, last.as_ref())
            && let Some(rights) = unit.rights()
        {
            return Self {
                rights,
                source: IdentitySource::Unit,
                variables: unit.variables().into_iter().collect(),
            };
        }

        if let Some(LastMaster {
            rights, variables, ..
        }) = last
        {
            return Self {
                rights,
                source: IdentitySource::LastMaster,
                variables,
            };
        }

        match paths.find_other_owner() {
            Some(owner) => Self {
                rights: Rights::of_owner(owner),
                source: IdentitySource::Guess,
                ..Self::own()
            },
            None => Self::own(),
        }
    }

    /// The best guess at the environment of Kong's plugins. If the master's variables cannot be
    /// read, those of this process fill the gaps.
    pub fn likely_variables(&self) -> Variables {
        let kong_variables = self.variables.clone();
        if !self.borrows_own_variables() {
            return kong_variables;
        }

        let own_variables = process::utf8_variables(std::env::vars_os());
        if self.source == IdentitySource::LastMaster {
            // The recorded values may be out of date. This process's values override them, because
            // it may have inherited them from the script that is about to start Kong.
            kong_variables.into_iter().chain(own_variables).collect()
        } else {
            // Kong's values override those of this process.
            own_variables.chain(kong_variables).collect()
        }
    }

    /// Whether this process's variables stand in for those of Kong that are unknown. They never do
    /// if this process is root and Kong is not, because Kong's user must not see them.
    pub(crate) fn borrows_own_variables(&self) -> bool {
        self.source != IdentitySource::Master && !self.rights.drops_root()
    }

    /// Filters this process's `variables` for a command that runs as Kong's user, who can then read
    /// them. If this process is root and Kong is not, only those remain that Kong has too.
    pub fn without_root_variables(&self, variables: &Variables) -> Variables {
        let mut variables = variables.clone();
        // A supervised agent (`kctl node-agent run`) has Kong's environment, so it hides nothing.
        if self.rights.drops_root() && !supervised::is_supervised() {
            variables.retain(|name, value| self.variables.get(name) == Some(value));
        }
        variables
    }

    /// The user of the workers under nginx's directive `user NAME [GROUP]`, or under Kong's
    /// default.
    pub fn worker_rights(&self, directive: Option<&str>) -> Rights {
        // Only a master that is root changes the user.
        if self.rights.user != 0 {
            return self.rights.clone();
        }
        let mut names = directive.unwrap_or("kong").split_whitespace();
        let Some(account) = names.next().and_then(Rights::of_account) else {
            // `nobody` is nginx's own default.
            return Rights::of_account("nobody").unwrap_or_else(|| self.rights.clone());
        };
        let group = names.next().and_then(find_group).unwrap_or(account.group);
        Rights { group, ..account }
    }

    /// A note for error messages, if Kong's user is only a guess.
    pub fn guess_note(&self) -> Option<String> {
        (self.source == IdentitySource::Guess).then(|| {
            format!(
                "kctl guessed from the owner of Kong's files that Kong runs as user {}",
                self.rights.user
            )
        })
    }
}

/// The systemd unit that will start Kong: the unit of the last master, or else the one from Kong's
/// package.
fn find_unit_of_next_start(prefix: &Path, last_master: Option<&LastMaster>) -> Option<SystemdUnit> {
    let recorded_name = last_master.and_then(|last| last.unit.as_deref());
    if let Some(unit) = recorded_name.and_then(SystemdUnit::named) {
        return Some(unit);
    }

    let no_running_master = None;
    let packaged = SystemdUnit::of(prefix, no_running_master)?;
    if last_master.is_some() && !packaged.is_in_use() {
        // Kong's package installs its unit even if something else starts Kong, perhaps as another
        // user. The record of the last master is better evidence than a disabled unit.
        return None;
    }
    Some(packaged)
}

/// The systemd unit that contains the master, if both have the same user. A unit that runs
/// `su kong -c "kong start"` as root, for example, does not describe Kong's identity.
fn unit_of(tree: &ProcessTree) -> Option<SystemdUnit> {
    SystemdUnit::of_process(tree.master.pid).filter(|unit| {
        unit.rights()
            .is_some_and(|rights| rights.user == tree.rights.user)
    })
}

impl KongPaths<'_> {
    fn last_master(&self) -> Option<LastMaster> {
        read_json::<LastMaster>(&self.state_dir.join(LAST_MASTER))
            .filter(|last| process::is_same_path(&last.prefix, self.prefix))
    }

    /// Returns the uid and gid of the first of Kong's files that the agent's user does not own.
    ///
    /// An agent that is root also checks the prefix, kong.conf and the executable. Their owner
    /// controls what Kong's commands execute, so these commands must not run as root.
    fn find_other_owner(&self) -> Option<(u32, u32)> {
        let agent_user = rustix::process::geteuid();
        // This file belongs to the user who has prepared the prefix.
        let kong_env = self.prefix.join(".kong_env");
        let mut paths = vec![kong_env.as_path()];
        if agent_user.is_root() {
            paths.extend([self.prefix, self.conf, self.bin]);
            paths.extend([self.conf, self.bin].into_iter().filter_map(Path::parent));
        }
        // For a link, the owners of both the link and its target count.
        let files = paths
            .into_iter()
            .flat_map(|path| [fs::symlink_metadata(path), fs::metadata(path)]);
        files
            .flatten()
            .map(|file| (file.uid(), file.gid()))
            .find(|(user, _)| *user != agent_user.as_raw())
    }

    /// Saves the identity of the running master, unless the record already has it.
    fn record_master(&self, identity: &KongIdentity, tree: &ProcessTree) {
        // The unit has started Kong only if the master is its main process.
        let starting_unit = unit_of(tree).filter(|unit| unit.main_pid() == Some(tree.master.pid));
        let vault_keys = self.last_master().map_or_default(|last| last.vault_keys);
        self.save(&LastMaster {
            prefix: self.prefix.to_owned(),
            rights: identity.rights.clone(),
            variables: needed::select(&identity.variables, self.prefix, &vault_keys),
            unit: starting_unit.and_then(|unit| unit.name()),
            vault_keys,
        });
    }

    /// Makes the record of the last master keep the variables that plugins read through vaults.
    pub fn record_vault_variables(&self, identity: &KongIdentity, vault_keys: &BTreeSet<String>) {
        if let Some(last) = self.last_master()
            && identity.source == IdentitySource::Master
        {
            self.save(&LastMaster {
                variables: needed::select(&identity.variables, self.prefix, vault_keys),
                vault_keys: vault_keys.clone(),
                ..last
            });
        }
    }

    fn save(&self, last: &LastMaster) {
        if self.last_master().as_ref() == Some(last) {
            return;
        }
        let json = serde_json::to_vec(last).unwrap_or_default();
        if let Err(error) = write_private(&self.state_dir.join(LAST_MASTER), &json) {
            tracing::warn!(%error, "cannot record the user of Kong's master");
        }
    }
}
