//! Classifies why a rocks server gave no file. The kind decides whether kctl may try the next
//! server.

use kctl_protocol::fault::Fault;

/// Why a server gave no file.
#[derive(Clone, Debug)]
pub struct DownloadFailure {
    pub kind: FailureKind,
    pub fault: Fault,
}

/// From the least to the most serious. Of several failures, the most serious is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FailureKind {
    /// The server says that it does not have the file.
    Missing,
    /// A 403 or a web page. Object stores and web applications also answer so for a file that does
    /// not exist.
    Unclear,
    /// No answer, or a 5xx.
    Down,
    /// Any other answer without the file.
    Refused,
}

impl FailureKind {
    pub fn of(self, fault: Fault) -> DownloadFailure {
        DownloadFailure { kind: self, fault }
    }
}

impl From<DownloadFailure> for Fault {
    fn from(failure: DownloadFailure) -> Self {
        failure.fault
    }
}

/// An unclassified error gets the most serious kind, after which kctl tries no other server.
impl From<Fault> for DownloadFailure {
    fn from(fault: Fault) -> Self {
        FailureKind::Refused.of(fault)
    }
}
