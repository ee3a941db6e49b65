//! Decides which of a command's rocks servers supplies a rock.
//!
//! LuaRocks merges its servers and takes the highest version. Anyone can then replace a private
//! rock by publishing its name with a higher version. Here a rock comes from the first server that
//! has a matching version, and an installed rock from the server that it came from.
//!
//! - A rock's *origin* is the server from which it was installed.
//! - Its *route* is the list of servers to ask for it, in order: its origin alone, else all.
//! - An *offer* is one file of the rock on one server.
//! - A *manifest* is the file in which a server lists its rocks.
//! - An [`Index`] holds a server's manifest, or the failure to read it, or both if a later search
//!   for files that the manifest omits has failed.
//! - A *namespace* is the part of a server that has the rocks of one user, as in `USER/NAME`.
//!
//! A lookup downloads the manifests along the route, each into an [`Index`], and collects the
//! offers from them. A failed server ends the route, unless [`super::fallback`] allows skipping it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use kctl_package::limits::MAX_COMPRESSED;
use kctl_rocks::{Manifest, Requirement, RockFile, full_name};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::RockOrigin;

use super::index::Index;
use super::server::Server;
use crate::download::{self, Credentials, Downloader, Failure, FailureKind};
use crate::host::{Config, Host};

pub const PUBLIC_SERVER: &str = "https://luarocks.org";
/// How many other versions an error suggests.
const MAX_VERSIONS_SHOWN: usize = 8;

/// The rocks servers of one command, and what it has read from them so far.
#[derive(Debug)]
pub struct Servers {
    pub(crate) host: &'static dyn Host,
    pub(crate) http: Downloader,
    /// Why kctl's configuration file could not be read.
    config_error: Option<Fault>,
    /// The servers, in the order in which they are asked.
    list: Vec<Server>,
    list_source: ListSource,
    /// The origins of installed rocks, by the rock's name without its namespace.
    origins: BTreeMap<String, PinnedOrigin>,
    /// The servers that were read already, by [`Server::address`].
    indexes: BTreeMap<String, Index>,
}

/// Where the list of servers comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ListSource {
    Default,
    /// The configuration, a lock, a bundle or an installed release.
    Recorded,
    CommandLine,
}

/// Where an installed rock came from.
#[derive(Debug, Default)]
struct PinnedOrigin {
    namespace: Option<String>,
    /// `None` if the command line names the servers.
    server: Option<Server>,
}

/// The result of walking along a rock's route, as far as the manifests were read.
#[derive(Default)]
struct RouteWalk<'a> {
    /// The servers that may supply the rock.
    manifests: Vec<(Server, &'a Manifest)>,
    /// The servers that have failed so far.
    failures: Vec<(Server, &'a Failure)>,
    /// The server at which the walk stopped, because its manifest is not downloaded yet.
    next_unread: Option<Server>,
    /// The failure that excludes all later servers.
    blocking_error: Option<Fault>,
}

/// On which servers to look for files that their manifests leave out.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UnlistedSearch {
    UntilFound,
    AllServers,
}

/// A file that a server lists.
#[derive(Clone, Debug)]
pub struct Offer {
    pub server: Server,
    pub file: RockFile,
}

impl Offer {
    /// `NAME` or `USER/NAME`.
    pub fn rock(&self) -> String {
        full_name(self.server.namespace.as_deref(), &self.file.name)
    }
}

impl Servers {
    /// The servers of the command line, else those of the configuration, else the public one. Asks
    /// none of them yet.
    ///
    /// # Errors
    /// `CONFIG_INVALID`, `ADDRESS_INVALID`.
    pub fn open(named: &[String], host: &'static dyn Host) -> Result<Self, Fault> {
        let Config {
            servers,
            credentials,
            directory,
            unreadable,
        } = host.config()?;
        let credentials = parse_credentials(&credentials, &directory)?;

        let (list_source, list) = match (named, &servers[..]) {
            ([], []) => (
                ListSource::Default,
                vec![Server::parse(PUBLIC_SERVER, &directory)?],
            ),
            ([], configured) => (ListSource::Recorded, parse_all(configured, &directory)?),
            // Paths on the command line are relative to the working directory.
            (given, _) => (ListSource::CommandLine, parse_all(given, Path::new(""))?),
        };
        let http = Downloader::new(credentials);
        let list = deduplicate(list);
        Ok(Self {
            host,
            http,
            config_error: unreadable,
            list,
            list_source,
            origins: BTreeMap::new(),
            indexes: BTreeMap::new(),
        })
    }

    /// Whether the user chose the servers, directly or through a lock, a bundle or an installed
    /// release. Otherwise the list has only the public server, as the default.
    pub fn is_chosen_by_user(&self) -> bool {
        self.list_source != ListSource::Default
    }

    pub fn is_from_command_line(&self) -> bool {
        self.list_source == ListSource::CommandLine
    }

    /// Replaces the list with the servers of a lock, a bundle or an installed release.
    pub fn replace(&mut self, servers: Vec<Server>) {
        self.list = deduplicate(servers);
        self.list_source = ListSource::Recorded;
    }

    pub fn all(&self) -> impl Iterator<Item = &Server> {
        self.list.iter()
    }

    /// Makes a rock come only from its origin. Servers on the command line override the origin's
    /// server, but not its namespace. The first call for a name counts.
    ///
    /// # Errors
    /// `ADDRESS_INVALID`.
    pub fn pin_to_origin(&mut self, origin: &RockOrigin) -> Result<(), Fault> {
        let Requirement {
            name, namespace, ..
        } = Requirement::any(&origin.rock);
        let server = if self.is_from_command_line() {
            None
        } else {
            Some(server_of(origin)?)
        };
        self.origins
            .entry(name)
            .or_insert(PinnedOrigin { namespace, server });
        Ok(())
    }

    /// Lets this rock come from any server of the list. The empty pin restricts nothing, and a
    /// later [`Self::pin_to_origin`] does not replace it.
    pub fn ignore_origin(&mut self, name: &str) {
        self.origins
            .insert(name.to_owned(), PinnedOrigin::default());
    }

    pub fn forget_origins(&mut self) {
        self.origins.clear();
    }

    /// Prepares the upgrade of an installed release: pins the plugin's rock and its libraries to
    /// their origins. Their servers also join the list, to supply new dependencies.
    ///
    /// # Errors
    /// `ADDRESS_INVALID`.
    pub fn follow_release(
        &mut self,
        plugin_origin: &RockOrigin,
        libraries: &[RockOrigin],
    ) -> Result<(), Fault> {
        // Drop the default server. It returns below if a part of the release came from it.
        let mut list = if self.is_chosen_by_user() {
            self.list.clone()
        } else {
            Vec::new()
        };

        // If the plugin came from a private server, ask that server before the public one.
        let plugin_server = server_of(plugin_origin)?;
        let is_before_public = list
            .iter()
            .take_while(|server| !server.is_public())
            .any(|server| *server == plugin_server);
        if !plugin_server.is_public() && !is_before_public {
            list.insert(0, plugin_server);
        }

        let mut origin_servers = Vec::new();
        for origin in std::iter::once(plugin_origin).chain(libraries) {
            self.pin_to_origin(origin)?;
            origin_servers.push(server_of(origin)?);
        }
        // The public server comes last.
        origin_servers.sort_by_key(Server::is_public);
        self.replace([list, origin_servers].concat());
        Ok(())
    }

    /// The origin of the installed rock, unless `wanted` names the rock of another user.
    fn find_origin(&self, wanted: &Requirement) -> Option<&PinnedOrigin> {
        let origin = self.origins.get(&wanted.name);
        origin.filter(|origin| wanted.namespace.is_none() || wanted.namespace == origin.namespace)
    }

    /// The servers to ask for a rock, each with the rock's namespace.
    fn route(&self, wanted: &Requirement) -> Vec<Server> {
        let origin = self.find_origin(wanted);
        let namespace = match origin {
            Some(origin) => origin.namespace.as_deref(),
            None => wanted.namespace.as_deref(),
        };
        let servers = match origin.and_then(|origin| origin.server.as_ref()) {
            Some(server) => std::slice::from_ref(server),
            None => self.list.as_slice(),
        };
        servers
            .iter()
            .map(|server| server.with_namespace(namespace))
            .collect()
    }

    /// Goes along a rock's route without any I/O. Stops at its end, at a server that was not read
    /// yet, or after a failed server that must not be skipped.
    fn walk_route(&self, wanted: &Requirement) -> RouteWalk<'_> {
        let mut walk = RouteWalk::default();
        for server in self.route(wanted) {
            // Whether a failed server may be skipped depends on the server that would replace it.
            walk.blocking_error = self.find_blocking_error(&walk.failures, Some(&server));
            if walk.blocking_error.is_some() {
                return walk;
            }
            let Some(index) = self.indexes.get(&server.address()) else {
                return RouteWalk {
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

    /// Returns the error of the first failed server that kctl must not skip in favour of `next`. At
    /// the end of the route, `next` is `None`.
    fn find_blocking_error(
        &self,
        failures: &[(Server, &Failure)],
        next: Option<&Server>,
    ) -> Option<Fault> {
        failures
            .iter()
            .find_map(|(failed, failure)| failure.forbid_fallback(&self.http, failed, next))
    }

    /// Reads the manifests that may list a rock. Fails if it can read no manifest.
    async fn load_manifests(&mut self, wanted: &Requirement) -> Result<(), Fault> {
        // An unreadable configuration may name private servers, so do not use the public one.
        if !self.is_chosen_by_user()
            && let Some(fault) = &self.config_error
        {
            return Err(fault.clone());
        }
        while let Some(server) = self.walk_route(wanted).next_unread {
            let index = Index::read(&server, &self.http).await;
            self.indexes.insert(server.address(), index);
        }

        let walk = self.walk_route(wanted);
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

    fn warn_of_failure(&mut self, wanted: &Requirement) {
        for server in self.route(wanted) {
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

    /// The names of all rocks in the namespace of `wanted`.
    pub fn names(&self, wanted: &Requirement) -> BTreeSet<&str> {
        self.walk_route(wanted)
            .manifests
            .into_iter()
            .flat_map(|(_, manifest)| manifest.names())
            .collect()
    }

    /// The files of a rock in the loaded manifests, the preferred one first: by server, releases
    /// before pre-releases, then the newest.
    pub fn offers(&self, wanted: &Requirement) -> Vec<Offer> {
        let mut offers = Vec::new();
        for (server, manifest) in self.walk_route(wanted).manifests {
            let mut files = manifest.files(&wanted.name);
            files
                .sort_by_key(|file| (file.version.is_development(), file.version.is_pre_release()));
            offers.extend(files.into_iter().map(|file| Offer {
                server: server.clone(),
                file,
            }));
        }
        offers
    }

    /// The rocks in the namespace of `pattern` whose names contain its name.
    pub async fn search(&mut self, pattern: &Requirement) -> Result<Vec<Requirement>, Fault> {
        self.load_manifests(pattern).await?;
        let names = self
            .names(pattern)
            .into_iter()
            .filter(|name| name.contains(&pattern.name));
        let found: Vec<Requirement> = names
            .map(|name| Requirement::any(&full_name(pattern.namespace.as_deref(), name)))
            .collect();
        if found.is_empty()
            && let Some(fault) = self.walk_route(pattern).blocking_error
        {
            return Err(fault);
        }
        self.warn_of_failure(pattern);
        Ok(found)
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

    /// Loads the manifests of a rock's route, and adds the rock's files that they leave out.
    async fn fill_indexes(
        &mut self,
        wanted: &Requirement,
        search: UnlistedSearch,
    ) -> Result<(), Fault> {
        self.load_manifests(wanted).await?;
        for server in self.route(wanted) {
            // Walk again for each server: the search on the previous one may have failed, and so
            // ended the route.
            let is_reached = self
                .walk_route(wanted)
                .manifests
                .iter()
                .any(|(reached, _)| *reached == server);
            if !is_reached {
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

    /// Returns the offers. If a failed server has ended the route early, that is an error only if
    /// the servers before it have no matching version.
    fn collect_offers(&mut self, wanted: &Requirement) -> Result<Vec<Offer>, Fault> {
        let offers = self.offers(wanted);
        let has_match = offers
            .iter()
            .any(|offer| wanted.can_select(&offer.file.version));
        if !has_match && self.walk_route(wanted).blocking_error.is_some() {
            return Err(self.not_found(wanted));
        }
        self.warn_of_failure(wanted);
        Ok(offers)
    }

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

    /// Guesses the rock of a plugin: `kong-plugin-NAME`, `NAME` or `kong-NAME`.
    ///
    /// Anyone may have published such a name on the public server. So kctl uses that server only if
    /// the user chose it. For an installed plugin, they must do so on the command line.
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
            // A server that has failed may have the rock, so report the failure instead of "none".
            let blocking_error = self.walk_route(&usual_names[0]).blocking_error;
            return match blocking_error.or_else(|| self.first_failure().cloned()) {
                Some(fault) => Err(fault),
                None => Ok(None),
            };
        };
        let version = offer.file.version.to_string();
        Ok(Some(RockOrigin {
            rock: offer.rock(),
            version,
            server: offer.server.label.clone(),
        }))
    }

    /// Says where kctl has looked and which server failed, and suggests other versions or names.
    pub fn not_found(&self, wanted: &Requirement) -> Fault {
        let walk = self.walk_route(wanted);
        let (message, hint) = self.describe_missing_rock(wanted, &walk);

        let with_cause = |fault: &Fault| {
            Fault::new(
                fault.code.clone(),
                format!("{message}; and {}", fault.message),
            )
        };
        let fault = match (&walk.blocking_error, walk.failures.first()) {
            (Some(blocking_error), _) => {
                with_cause(blocking_error).hint(blocking_error.hint.clone())
            }
            (None, Some((_, skipped))) => with_cause(&skipped.fault).hint(hint),
            (None, None) => Fault::new(Code::ROCK_NOT_FOUND, message.clone()).hint(hint),
        };
        self.mention_origin(wanted, fault)
    }

    /// Returns the message and the hint for a rock that the servers of `walk` do not list.
    fn describe_missing_rock(
        &self,
        wanted: &Requirement,
        walk: &RouteWalk<'_>,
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

        let mut versions: Vec<String> = self
            .offers(wanted)
            .iter()
            .map(|offer| offer.file.version.to_string())
            .collect();
        versions.dedup();
        versions.truncate(MAX_VERSIONS_SHOWN);
        let similar_names: Vec<String> =
            Manifest::suggest_names(self.names(wanted).into_iter(), &wanted.name)
                .into_iter()
                .map(|name| full_name(wanted.namespace.as_deref(), name))
                .collect();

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

    /// Downloads a rock of an exact version. If a file is missing or its server is down, this tries
    /// the next offer: another file of the same server, or that of a mirror.
    pub async fn download(
        &self,
        wanted: &Requirement,
        is_usable: impl Fn(&Offer) -> bool,
    ) -> Result<(Offer, Vec<u8>), Fault> {
        let mut offers = self.offers(wanted);
        offers.retain(|offer| Some(&offer.file.version) == wanted.version() && is_usable(offer));

        let mut failures: Vec<(Server, Failure)> = Vec::new();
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
                Err(Failure {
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
        failures: &[(Server, Failure)],
        next: &Server,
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

fn parse_credentials(
    files_by_server: &BTreeMap<String, PathBuf>,
    directory: &Path,
) -> Result<Credentials, Fault> {
    let mut entries = Vec::new();
    for (server, file) in files_by_server {
        let url = download::parse_url(server)
            .or_else(|| download::parse_url(&format!("https://{server}")));
        let url = url.ok_or_else(|| {
            Fault::new(
                Code::CONFIG_INVALID,
                "a key of [rocks.credentials] is not the URL of a server",
            )
        })?;
        entries.push((url, directory.join(file)));
    }
    Ok(Credentials(entries))
}

fn server_of(origin: &RockOrigin) -> Result<Server, Fault> {
    Server::parse(&origin.server, Path::new("")).map_err(|fault| {
        let message = format!("the origin of {}: {}", origin.rock, fault.message);
        Fault::new(fault.code, message).hint("name the rock's server with --rocks-server")
    })
}

fn deduplicate(servers: Vec<Server>) -> Vec<Server> {
    let mut seen = BTreeSet::new();
    servers
        .into_iter()
        .filter(|server| seen.insert(server.label.clone()))
        .collect()
}

fn parse_all(texts: &[String], directory: &Path) -> Result<Vec<Server>, Fault> {
    texts
        .iter()
        .map(|text| Server::parse(text, directory))
        .collect()
}
