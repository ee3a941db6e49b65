//! Decides whether Kong may start after a failure of the boot gate, the command that prepares the
//! node's plugins before Kong's start.

use kctl_kong::identity::KongIdentity;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::spec::Failure;

/// Why the boot gate did not finish.
#[derive(Clone, Debug)]
pub enum BootObstacle {
    /// Kong would fail because of a plugin, or would lack one. It stays down.
    Plugin(Fault),
    /// The gate could not do its work, or is unsure of its result. Kong may try to start.
    Other(Fault),
}

impl BootObstacle {
    /// Classifies a failed test of the plugins. If the gate had to guess Kong's user, the test may
    /// fail where Kong would not, so Kong may try.
    pub(super) fn from_test_failure(failure: Failure, identity: &KongIdentity) -> Self {
        match identity.guess_note() {
            Some(doubt) => {
                let message = format!("{doubt}, and as that user: {}", failure.message);
                Self::Other(super::to_fault(Failure { message, ..failure }))
            }
            None => Self::from_file_fault(super::to_fault(failure)),
        }
    }

    /// Classifies a failure to provide or load files. If only writing a new release has failed, the
    /// node still has the releases that kong.conf names, so Kong may try.
    pub(super) fn from_file_fault(fault: Fault) -> Self {
        match fault.code {
            Code::DISK_FULL
            | Code::PLACING_FAILED
            | Code::TREE_BUSY
            | Code::TREE_NOT_WRITABLE
            | Code::LUAROCKS_NOT_FOUND => Self::Other(fault),
            _ => Self::Plugin(fault),
        }
    }

    pub fn into_fault(self) -> Fault {
        match self {
            Self::Plugin(fault) | Self::Other(fault) => fault,
        }
    }
}

/// By default, a failure does not keep Kong down.
impl From<Fault> for BootObstacle {
    fn from(fault: Fault) -> Self {
        Self::Other(fault)
    }
}

impl From<Failure> for BootObstacle {
    fn from(failure: Failure) -> Self {
        Self::Other(super::to_fault(failure))
    }
}
