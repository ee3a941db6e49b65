//! Finds and downloads the files of a rock on the servers that may supply it.
//!
//! An [`Offer`] is a file that a server has. A server may have files that its manifest leaves out,
//! so kctl also looks beyond it.
//!
//! `walk_servers` goes through the manifests that are loaded, in the order of the servers. It stops
//! with a `blocking_error` at a failed server that kctl must not skip, because a later one might
//! have a stranger's rock of the same name.

use std::collections::BTreeSet;

use kctl_package::limits::MAX_COMPRESSED;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::RockOrigin;
use kctl_rocks::{Requirement, full_name};

use super::{Offer, Servers};
use crate::download::{DownloadFailure, FailureKind};
use crate::rocks::server::RocksServer;

/// On which servers to look for files that their manifests leave out.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UnlistedSearch {
    UntilFound,
    AllServers,
}

impl Servers {
    /// The preferred file that `wanted` admits.
    ///
    /// # Errors
    /// `ROCK_NOT_FOUND`; `DOWNLOAD_FAILED` if a server that may have it has failed.
    pub async fn choose(&mut self, wanted: &Requirement) -> Result<Offer, Fault> {
        let offers = self.find(wanted).await?;
        offers
            .into_iter()
            .find(|offer| wanted.can_select(&offer.file.version))
            .ok_or_else(|| self.not_found(wanted))
    }

    /// Downloads manifests, and returns the offers of a rock. If a server's manifest for Lua 5.1
    /// has no matching version, this searches the rest of that server before the next one.
    ///
    /// # Errors
    /// The failure of a server that may have the rock and must not be skipped.
    pub async fn find(&mut self, wanted: &Requirement) -> Result<Vec<Offer>, Fault> {
        self.fill_indexes(wanted, UnlistedSearch::UntilFound)
            .await?;
        self.collect_offers(wanted)
    }

    /// Like [`Self::find`], but searches every server in full, even after a match.
    pub async fn find_all(&mut self, wanted: &Requirement) -> Result<Vec<Offer>, Fault> {
        self.fill_indexes(wanted, UnlistedSearch::AllServers)
            .await?;
        self.collect_offers(wanted)
    }

    /// Loads the manifests of a rock's servers, and adds the rock's files that they leave out.
    async fn fill_indexes(
        &mut self,
        wanted: &Requirement,
        search: UnlistedSearch,
    ) -> Result<(), Fault> {
        self.load_manifests(wanted).await?;
        for server in self.list_servers_for(wanted) {
            // Check this anew for each server: the search on the previous one may have failed,
            // which can exclude all later ones.
            if !self.may_ask(&server, wanted) {
                continue;
            }
            let Some(index) = self.indexes.get_mut(&server.address()) else {
                continue;
            };
            match search {
                UnlistedSearch::AllServers => {
                    index.add_unlisted(&server, &self.http, wanted).await;
                }
                UnlistedSearch::UntilFound => {
                    if !index.has(wanted) {
                        index.add_unlisted(&server, &self.http, wanted).await;
                    }
                    if index.has(wanted) {
                        break;
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns the offers. If a failed server excludes the later ones, that is an error only if the
    /// servers before it have no matching version.
    fn collect_offers(&mut self, wanted: &Requirement) -> Result<Vec<Offer>, Fault> {
        let offers = self.offers(wanted);
        let has_match = offers
            .iter()
            .any(|offer| wanted.can_select(&offer.file.version));
        if !has_match && self.walk_servers(wanted).blocking_error.is_some() {
            return Err(self.not_found(wanted));
        }
        self.warn_of_failure(wanted);
        Ok(offers)
    }

    /// The files of a rock in the loaded manifests, the preferred one first: by server, releases
    /// before pre-releases before development versions, then the newest.
    pub fn offers(&self, wanted: &Requirement) -> Vec<Offer> {
        let mut offers = Vec::new();
        for (server, manifest) in self.walk_servers(wanted).manifests {
            let mut files = manifest.files(&wanted.name);
            // The sort is stable, so the newest version stays first among those of one kind.
            files
                .sort_by_key(|file| (file.version.is_development(), file.version.is_pre_release()));
            offers.extend(files.into_iter().map(|file| Offer {
                server: server.clone(),
                file,
            }));
        }
        offers
    }

    /// The names of all rocks in the namespace of `wanted`.
    pub fn names(&self, wanted: &Requirement) -> BTreeSet<&str> {
        self.walk_servers(wanted)
            .manifests
            .into_iter()
            .flat_map(|(_, manifest)| manifest.names())
            .collect()
    }

    /// The rocks in the namespace of `pattern` whose names contain its name.
    pub async fn search(&mut self, pattern: &Requirement) -> Result<Vec<Requirement>, Fault> {
        self.load_manifests(pattern).await?;
        let names = self
            .names(pattern)
            .into_iter()
            .filter(|name| name.contains(&pattern.name));
        let matches: Vec<Requirement> = names
            .map(|name| Requirement::any(&full_name(pattern.namespace.as_deref(), name)))
            .collect();
        if matches.is_empty()
            && let Some(fault) = self.walk_servers(pattern).blocking_error
        {
            return Err(fault);
        }
        self.warn_of_failure(pattern);
        Ok(matches)
    }

    /// Guesses the rock of a plugin: `kong-plugin-NAME`, `NAME` or `kong-NAME`.
    ///
    /// Anyone may have published such a name on the public server. So kctl uses that server only if
    /// the user chose it. For an installed plugin, they must do so on the command line. Of several
    /// matches, the one on the earliest server counts.
    pub async fn find_rock_for_plugin(
        &mut self,
        plugin: &str,
        is_installed: bool,
    ) -> Result<Option<RockOrigin>, Fault> {
        if !self.is_chosen_by_user() {
            return Ok(None);
        }
        let usual_names = ["kong-plugin-", "", "kong-"]
            .map(|prefix| Requirement::any(&format!("{prefix}{plugin}")));
        for wanted in &usual_names {
            self.fill_indexes(wanted, UnlistedSearch::UntilFound)
                .await?;
        }
        let mut offers: Vec<_> = usual_names
            .iter()
            .flat_map(|name| self.offers(name))
            .collect();
        if is_installed && !self.is_from_command_line() {
            offers.retain(|offer| !offer.server.is_public());
        }

        let server_rank = |offer: &&Offer| {
            self.list
                .iter()
                .position(|server| server.label == offer.server.label)
        };
        let Some(offer) = offers.iter().min_by_key(server_rank) else {
            let [likeliest_name, ..] = &usual_names;
            self.ensure_no_server_failed(likeliest_name)?;
            return Ok(None);
        };
        let version = offer.file.version.to_string();
        Ok(Some(RockOrigin {
            rock: offer.rock(),
            version,
            server: offer.server.label.clone(),
        }))
    }

    /// A server that has failed may have the rock, so kctl must not report that there is none.
    fn ensure_no_server_failed(&self, wanted: &Requirement) -> Result<(), Fault> {
        if let Some(fault) = self.walk_servers(wanted).blocking_error {
            return Err(fault);
        }
        match self.first_failure() {
            Some(fault) => Err(fault.clone()),
            None => Ok(()),
        }
    }

    /// Downloads a rock of an exact version. If a file is missing or its server is down, this tries
    /// the next offer: another file of the same server, or that of a mirror.
    pub async fn download(
        &self,
        wanted: &Requirement,
        is_usable: impl Fn(&Offer) -> bool,
    ) -> Result<(Offer, Vec<u8>), Fault> {
        let mut offers = self.offers(wanted);
        offers.retain(|offer| Some(&offer.file.version) == wanted.version() && is_usable(offer));

        let mut failures: Vec<(RocksServer, DownloadFailure)> = Vec::new();
        for offer in offers {
            self.ensure_fallback_is_allowed(&failures, &offer.server)?;

            let name = offer.file.to_string();
            let result = offer
                .server
                .fetch_file(&self.http, &name, MAX_COMPRESSED)
                .await;
            match result {
                Ok(bytes) => {
                    for (_, failure) in &failures {
                        self.host.report_skipped(&failure.fault.message);
                    }
                    return Ok((offer, bytes));
                }
                // The server may have the file and withhold it, so no other offer may replace it.
                Err(DownloadFailure {
                    kind: FailureKind::Unclear | FailureKind::Refused,
                    fault,
                }) => return Err(fault),
                Err(failure) => failures.push((offer.server, failure)),
            }
        }

        match failures.into_iter().next() {
            Some((_, failure)) => Err(self.mention_origin(wanted, failure.fault)),
            None => Err(self.not_found(wanted)),
        }
    }

    /// Fails unless kctl may ask `next` after these failures. It may always ask the same server for
    /// another file.
    fn ensure_fallback_is_allowed(
        &self,
        failures: &[(RocksServer, DownloadFailure)],
        next: &RocksServer,
    ) -> Result<(), Fault> {
        for (failed, failure) in failures {
            if failed != next
                && let Some(fault) = failure.forbid_fallback(&self.http, failed, Some(next))
            {
                return Err(fault);
            }
        }
        Ok(())
    }
}
