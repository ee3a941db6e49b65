//! Words the error for a rock that no rocks server lists.
//!
//! A [`ServerWalk`] has the servers that kctl has read for the rock (`manifests`), those that have
//! failed, and the failure that kept it from asking further servers (`blocking_error`).

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_rocks::{Requirement, ServerManifest, full_name};

use super::Servers;
use crate::rocks::servers::walk::ServerWalk;

/// How many other versions an error suggests.
const MAX_VERSIONS_SHOWN: usize = 8;

impl Servers {
    /// Says where kctl has looked and which server failed, and suggests other versions or names.
    pub fn not_found(&self, wanted: &Requirement) -> Fault {
        let walk = self.walk_servers(wanted);
        let (message, hint) = self.describe_missing_rock(wanted, &walk);

        let with_cause = |fault: &Fault| {
            Fault::new(
                fault.code.clone(),
                format!("{message}; and {}", fault.message),
            )
        };
        let fault = if let Some(blocking_error) = &walk.blocking_error {
            with_cause(blocking_error).hint(blocking_error.hint.clone())
        } else if let Some((_server, failure)) = walk.failures.first() {
            // kctl has skipped this server, which may have the rock.
            with_cause(&failure.fault).hint(hint)
        } else {
            Fault::new(Code::ROCK_NOT_FOUND, message.clone()).hint(hint)
        };
        // For an installed rock, kctl may have asked only the server that it came from.
        self.mention_origin(wanted, fault)
    }

    /// Returns the message and the hint for a rock that the servers of `walk` do not list.
    fn describe_missing_rock(
        &self,
        wanted: &Requirement,
        walk: &ServerWalk<'_>,
    ) -> (String, String) {
        let name = wanted.full_name();
        let rock = wanted
            .version()
            .map_or_else(|| name.clone(), |version| format!("{name} {version}"));
        let addresses: Vec<String> = walk
            .manifests
            .iter()
            .map(|(server, _)| server.address())
            .collect();
        let missing = format!("{rock} is not on {}", addresses.join(" or "));

        let versions = self.list_other_versions(wanted);
        let similar_names = self.list_similar_names(wanted);

        match (&versions[..], &similar_names[..]) {
            ([], []) => (
                missing,
                format!("kctl plugin search WORD; for a directory write ./{name}"),
            ),
            ([], similar_names) => (
                missing,
                format!("did you mean {}?", similar_names.join(" or ")),
            ),
            (versions, _) => (
                format!("{missing}; there are {}", versions.join(", ")),
                format!("name one of them, e.g. {name}@{}", versions[0]),
            ),
        }
    }

    /// The first few versions in which the servers offer a rock of this name.
    fn list_other_versions(&self, wanted: &Requirement) -> Vec<String> {
        let mut versions: Vec<String> = self
            .offers(wanted)
            .iter()
            .map(|offer| offer.file.version.to_string())
            .collect();
        // The files of one version on a server are adjacent.
        versions.dedup();
        versions.truncate(MAX_VERSIONS_SHOWN);
        versions
    }

    fn list_similar_names(&self, wanted: &Requirement) -> Vec<String> {
        let names_on_servers = self.names(wanted);
        ServerManifest::suggest_names(names_on_servers.into_iter(), &wanted.name)
            .into_iter()
            .map(|name| full_name(wanted.namespace.as_deref(), name))
            .collect()
    }
}
