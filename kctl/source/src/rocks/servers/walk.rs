//! Reads a command's rocks servers in order, as far as kctl may go for one rock.
//!
//! For an installed rock, kctl asks only the server that it came from, its origin. For any other,
//! it asks all. A failed server may have the rock, and a later one a stranger's rock of the same
//! name. So a failure usually excludes the later servers; `forbid_fallback` knows the exceptions.
//!
//! A [`RockIndex`] holds a server's manifest, or the failure to read it, or both if a later request
//! to that server has failed.

use kctl_protocol::fault::Fault;
use kctl_rocks::{Requirement, ServerManifest};

use super::{PinnedOrigin, Servers};
use crate::download::DownloadFailure;
use crate::rocks::index::RockIndex;
use crate::rocks::server::RocksServer;

/// The result of going through a rock's servers, as far as the manifests were read.
#[derive(Default)]
pub(super) struct ServerWalk<'a> {
    /// The servers that may supply the rock.
    pub manifests: Vec<(RocksServer, &'a ServerManifest)>,
    /// The servers that have failed so far.
    pub failures: Vec<(RocksServer, &'a DownloadFailure)>,
    /// The server at which the walk stopped, because its manifest is not downloaded yet.
    pub next_unread: Option<RocksServer>,
    /// The failure that excludes all later servers.
    pub blocking_error: Option<Fault>,
}

impl Servers {
    /// The servers to ask for a rock, each with the rock's namespace.
    pub(super) fn list_servers_for(&self, wanted: &Requirement) -> Vec<RocksServer> {
        let origin = self.find_origin(wanted);
        let namespace = match origin {
            Some(origin) => origin.namespace.as_deref(),
            None => wanted.namespace.as_deref(),
        };
        // An origin may leave the server open, as when the command line names the servers.
        let servers = match origin.and_then(|origin| origin.server.as_ref()) {
            Some(server) => std::slice::from_ref(server),
            None => self.list.as_slice(),
        };
        servers
            .iter()
            .map(|server| server.with_namespace(namespace))
            .collect()
    }

    /// The origin of the installed rock, unless `wanted` names the rock of another user.
    fn find_origin(&self, wanted: &Requirement) -> Option<&PinnedOrigin> {
        let origin = self.origins.get(&wanted.name)?;
        let names_other_user = wanted.namespace.is_some() && wanted.namespace != origin.namespace;
        if names_other_user { None } else { Some(origin) }
    }

    /// Goes through a rock's servers without any I/O. Stops after the last, at a server that was
    /// not read yet, or after a failed server that must not be skipped.
    pub(super) fn walk_servers(&self, wanted: &Requirement) -> ServerWalk<'_> {
        let mut walk = ServerWalk::default();
        for server in self.list_servers_for(wanted) {
            // Whether a failed server may be skipped depends on the server that would replace it.
            walk.blocking_error = self.find_blocking_error(&walk.failures, Some(&server));
            if walk.blocking_error.is_some() {
                return walk;
            }
            let Some(index) = self.indexes.get(&server.address()) else {
                return ServerWalk {
                    next_unread: Some(server),
                    ..walk
                };
            };
            if let Some(manifest) = &index.manifest {
                walk.manifests.push((server.clone(), manifest));
            }
            if let Some(failure) = &index.failure {
                walk.failures.push((server, failure));
            }
        }
        walk.blocking_error = self.find_blocking_error(&walk.failures, None);
        walk
    }

    /// Returns the error of the first failed server that kctl must not skip in favour of `next`.
    /// After the last server, `next` is `None`.
    fn find_blocking_error(
        &self,
        failures: &[(RocksServer, &DownloadFailure)],
        next: Option<&RocksServer>,
    ) -> Option<Fault> {
        failures
            .iter()
            .find_map(|(failed, failure)| failure.forbid_fallback(&self.http, failed, next))
    }

    /// Whether kctl may ask `server` for the rock, and that server's manifest was read.
    pub(super) fn may_ask(&self, server: &RocksServer, wanted: &Requirement) -> bool {
        self.walk_servers(wanted)
            .manifests
            .iter()
            .any(|(reached_server, _)| reached_server == server)
    }

    /// Reads the manifests that may list a rock. Fails if it can read no manifest.
    pub(super) async fn load_manifests(&mut self, wanted: &Requirement) -> Result<(), Fault> {
        // An unreadable configuration may name private servers, so do not use the public one.
        if !self.is_chosen_by_user()
            && let Some(fault) = &self.config_error
        {
            return Err(fault.clone());
        }
        while let Some(server) = self.walk_servers(wanted).next_unread {
            let index = RockIndex::read(&server, &self.http).await;
            self.indexes.insert(server.address(), index);
        }

        let walk = self.walk_servers(wanted);
        if !walk.manifests.is_empty() {
            return Ok(());
        }
        if let Some(fault) = walk.blocking_error {
            return Err(self.mention_origin(wanted, fault));
        }
        match walk.failures.first() {
            Some((_, failure)) => Err(self.mention_origin(wanted, failure.fault.clone())),
            None => Ok(()),
        }
    }

    pub(super) fn warn_of_failure(&mut self, wanted: &Requirement) {
        for server in self.list_servers_for(wanted) {
            if let Some(index) = self.indexes.get_mut(&server.address()) {
                index.warn_of_failure(self.host);
            }
        }
    }

    /// If the rock is pinned to its origin, adds to `fault` why kctl asked only that server.
    pub fn mention_origin(&self, wanted: &Requirement, mut fault: Fault) -> Fault {
        if let Some(server) = self
            .find_origin(wanted)
            .and_then(|origin| origin.server.as_ref())
        {
            fault.message += &format!("; the installed {} came from {}", wanted.name, server.label);
            fault.hint += "; if the rock has moved, name its new server with --rocks-server";
        }
        fault
    }

    /// The error of a server that has failed.
    pub fn first_failure(&self) -> Option<&Fault> {
        self.indexes
            .values()
            .find_map(|index| Some(&index.failure.as_ref()?.fault))
    }
}
