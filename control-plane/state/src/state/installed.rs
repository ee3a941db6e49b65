//! Defines [`InstalledRelease`]: a release together with the way it gets onto nodes.
//!
//! [`Operation`], [`Plugin`] and [`HistoryEntry`] each store its three values as separate fields.
//! The accessors here let the rest of the code pass them on as one value.

use kctl_protocol::digest::Digest;
use kctl_protocol::method::Method;
use kctl_protocol::spec::ReleaseRef;

use super::history::HistoryEntry;
use super::model::{ClusterState, Plugin};
use super::operation::{Operation, OperationKind};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InstalledRelease<'a> {
    pub release: Digest,
    pub method: &'a Method,
    /// Agents add the nginx settings that the release needs to kong.conf.
    pub set_nginx: bool,
}

impl Plugin {
    /// `None` during the first install.
    pub fn installed(&self) -> Option<InstalledRelease<'_>> {
        self.release.map(|release| InstalledRelease {
            release,
            method: &self.method,
            set_nginx: self.set_nginx,
        })
    }
}

impl HistoryEntry {
    pub fn installed(&self) -> InstalledRelease<'_> {
        InstalledRelease {
            release: self.release,
            method: &self.method,
            set_nginx: self.set_nginx,
        }
    }
}

impl Operation {
    /// What the operation installs or removes.
    pub fn subject_release(&self) -> InstalledRelease<'_> {
        InstalledRelease {
            release: self.release,
            method: &self.method,
            set_nginx: self.set_nginx,
        }
    }

    /// What nodes had before the operation.
    pub fn former_release(&self) -> Option<InstalledRelease<'_>> {
        match self.kind {
            OperationKind::Remove => Some(self.subject_release()),
            OperationKind::Install | OperationKind::Upgrade => {
                self.previous.map(|release| InstalledRelease {
                    release,
                    method: &self.previous_method,
                    set_nginx: self.previous_set_nginx,
                })
            }
        }
    }
}

impl ClusterState {
    /// The reference that agents get. `None` if the release is not registered.
    pub fn release_ref(&self, installed: InstalledRelease<'_>) -> Option<ReleaseRef> {
        let InstalledRelease {
            release,
            method,
            set_nginx,
        } = installed;
        self.releases.get(&release).map(|found| ReleaseRef {
            version: found.version.clone(),
            digest: release,
            method: method.clone(),
            nginx: found.nginx.iter().cloned().collect(),
            set_nginx,
            runtime: found.runtime(),
        })
    }
}
