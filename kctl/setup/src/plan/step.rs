//! The steps of `kctl cluster init` and `kctl node init`, and their names in the output.

use std::fmt;
use std::path::PathBuf;

use crate::files::{Service, USER};

/// The user that a member runs as.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SystemAccount {
    /// The members' system user.
    SystemUser,
    /// The owner of the data of an existing member. Its other files may be readable for that user
    /// only.
    Owner { uid: u32, gid: u32 },
}

impl fmt::Display for SystemAccount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SystemUser => f.write_str(USER),
            Self::Owner { uid: 0, .. } => f.write_str("root"),
            Self::Owner { uid, .. } => uid.fmt(f),
        }
    }
}

/// Who may read a file besides root.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readers {
    Everyone,
    Member(SystemAccount),
    RootOnly,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SetupStep {
    /// Gets a certificate for the join token.
    Join,
    CreateUser,
    /// Creates the data directory, and makes the system user its owner.
    OwnDataDir(PathBuf),
    CopyExecutable {
        from: PathBuf,
        to: PathBuf,
    },
    /// Creates a link to kctl under the name of a daemon.
    Link(PathBuf),
    Write {
        path: PathBuf,
        text: String,
        readers: Readers,
    },
    /// Gives the agent the plugins in this directory of `--local`.
    TakeOver(PathBuf),
    /// Corrects the node's plugins once, as the boot gate does before each start of Kong.
    PrepareKong,
    ReloadUnits,
    Enable(Service),
    Start(Service),
    /// Starts the daemon without a supervisor; as root if there is no account.
    Spawn {
        service: Service,
        program: PathBuf,
        account: Option<SystemAccount>,
    },
    /// Waits until the member votes, or the node is live.
    Await(Service),
    LogIn,
}

impl SetupStep {
    /// The stable word for it in JSON.
    pub fn action(&self) -> &'static str {
        match self {
            Self::Join => "join",
            Self::Await(_) => "wait",
            Self::CreateUser => "create-user",
            Self::OwnDataDir(_) => "create-directory",
            Self::CopyExecutable { .. } => "copy",
            Self::Link(_) => "link",
            Self::Write { .. } => "write",
            Self::TakeOver(_) => "take-over",
            Self::PrepareKong => "prepare",
            Self::ReloadUnits => "reload-units",
            Self::Enable(_) => "enable",
            Self::Start(_) | Self::Spawn { .. } => "start",
            Self::LogIn => "log-in",
        }
    }
}

impl fmt::Display for SetupStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Join => write!(f, "join the cluster"),
            Self::Await(Service::Member) => write!(f, "wait until the member votes"),
            Self::Await(_) => write!(f, "wait until the node is live"),
            Self::CreateUser => write!(f, "create the system user {USER}"),
            Self::OwnDataDir(path) => {
                write!(f, "give {} to the user {USER}", path.display())
            }
            Self::CopyExecutable { from, to } => {
                write!(f, "copy {} to {}", from.display(), to.display())
            }
            Self::Link(path) => write!(f, "link {} to kctl", path.display()),
            Self::Write { path, .. } => write!(f, "write {}", path.display()),
            Self::TakeOver(path) => {
                write!(
                    f,
                    "take over the plugins in {}; Kong still loads them from there",
                    path.display()
                )
            }
            Self::PrepareKong => write!(f, "prepare the group's plugins for Kong's start"),
            Self::ReloadUnits => write!(f, "reload systemd's units"),
            Self::Enable(service) => write!(f, "enable {}", service.unit()),
            Self::Start(service) => write!(f, "start {}", service.unit()),
            Self::Spawn { service, .. } => {
                let log = service.log_file();
                write!(
                    f,
                    "start {} in the background, with its log in {}",
                    service.program(),
                    log.display()
                )
            }
            Self::LogIn => write!(f, "log in as administrator"),
        }
    }
}
