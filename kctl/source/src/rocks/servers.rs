//! Decides which of a command's rocks servers supplies a rock.
//!
//! LuaRocks merges its servers and takes the highest version. Anyone can then replace a private
//! rock by publishing its name with a higher version. Here a rock comes from the first server that
//! has a matching version, and an installed rock from the server that it came from.
//!
//! This file keeps the list of servers, and where each installed rock came from. [`walk`] reads the
//! servers in order, and [`offers`] finds a rock's files on them.

mod not_found;
mod offers;
mod walk;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::RockOrigin;
use kctl_rocks::{Requirement, RockFile, full_name};

use super::index::RockIndex;
use super::server::RocksServer;
use crate::download::{self, Downloader, RocksCredentials};
use crate::host::{RocksSettings, SourceHost};

pub const PUBLIC_SERVER: &str = "https://luarocks.org";

/// The rocks servers of one command, and what it has read from them so far.
#[derive(Debug)]
pub struct Servers {
    pub(crate) host: &'static dyn SourceHost,
    pub(crate) http: Downloader,
    /// Why kctl's configuration file could not be read.
    config_error: Option<Fault>,
    /// The servers, in the order in which they are asked.
    list: Vec<RocksServer>,
    list_source: ListSource,
    /// The origins of installed rocks, by the rock's name without its namespace.
    origins: BTreeMap<String, PinnedOrigin>,
    /// The servers that were read already, by [`RocksServer::address`].
    indexes: BTreeMap<String, RockIndex>,
}

/// Where the list of servers comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ListSource {
    Default,
    /// The configuration, a lock file, a bundle or an installed release.
    Recorded,
    CommandLine,
}

/// Where an installed rock came from, its origin. kctl fetches that rock only from there.
#[derive(Debug, Default)]
struct PinnedOrigin {
    namespace: Option<String>,
    /// `None` allows any server of the list, as when the command line names the servers.
    server: Option<RocksServer>,
}

/// A file that a server lists.
#[derive(Clone, Debug)]
pub struct Offer {
    pub server: RocksServer,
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
    pub fn open(named: &[String], host: &'static dyn SourceHost) -> Result<Self, Fault> {
        let RocksSettings {
            servers,
            credentials,
            directory,
            unreadable,
        } = host.config()?;
        let credentials = parse_credentials(&credentials, &directory)?;

        let (list_source, list) = match (named, &servers[..]) {
            ([], []) => (
                ListSource::Default,
                vec![RocksServer::parse(PUBLIC_SERVER, &directory)?],
            ),
            ([], configured) => (ListSource::Recorded, parse_all(configured, &directory)?),
            // Paths on the command line are relative to the working directory.
            (given, _) => (ListSource::CommandLine, parse_all(given, Path::new(""))?),
        };
        let http = Downloader::new(credentials, host.trusts_network());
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
    pub fn replace(&mut self, servers: Vec<RocksServer>) {
        self.list = deduplicate(servers);
        self.list_source = ListSource::Recorded;
    }

    pub fn all(&self) -> impl Iterator<Item = &RocksServer> {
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

    /// Lets this rock come from any server of the list, even after a later [`Self::pin_to_origin`].
    pub fn ignore_origin(&mut self, name: &str) {
        let any_origin = PinnedOrigin::default();
        self.origins.insert(name.to_owned(), any_origin);
    }

    pub fn forget_origins(&mut self) {
        self.origins.clear();
    }

    /// Prepares the upgrade of an installed release: pins the plugin's rock and its libraries to
    /// their origins. Their servers also join the list, to supply new dependencies: first the
    /// private ones, then the public one.
    ///
    /// # Errors
    /// `ADDRESS_INVALID`.
    pub fn follow_release(
        &mut self,
        plugin_origin: &RockOrigin,
        libraries: &[RockOrigin],
    ) -> Result<(), Fault> {
        let preferred = self.list_preferred_servers(server_of(plugin_origin)?);

        let mut origin_servers = Vec::new();
        for origin in std::iter::once(plugin_origin).chain(libraries) {
            self.pin_to_origin(origin)?;
            origin_servers.push(server_of(origin)?);
        }
        let (public, private): (Vec<_>, Vec<_>) =
            origin_servers.into_iter().partition(RocksServer::is_public);
        self.replace([preferred, private, public].concat());
        Ok(())
    }

    /// The servers that the user chose. If the plugin came from a private server, this makes sure
    /// that it is among them, and is asked before the public one.
    fn list_preferred_servers(&self, plugin_server: RocksServer) -> Vec<RocksServer> {
        let mut list = if self.is_chosen_by_user() {
            self.list.clone()
        } else {
            Vec::new()
        };
        if plugin_server.is_public() {
            return list;
        }

        let is_before_public = list
            .iter()
            .take_while(|server| !server.is_public())
            .any(|server| *server == plugin_server);
        if !is_before_public {
            list.insert(0, plugin_server);
        }
        list
    }
}

fn parse_credentials(
    files_by_server: &BTreeMap<String, PathBuf>,
    directory: &Path,
) -> Result<RocksCredentials, Fault> {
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
    Ok(RocksCredentials(entries))
}

fn server_of(origin: &RockOrigin) -> Result<RocksServer, Fault> {
    RocksServer::parse(&origin.server, Path::new("")).map_err(|fault| {
        let message = format!("the origin of {}: {}", origin.rock, fault.message);
        Fault::new(fault.code, message).hint("name the rock's server with --rocks-server")
    })
}

fn deduplicate(servers: Vec<RocksServer>) -> Vec<RocksServer> {
    let mut labels = BTreeSet::new();
    servers
        .into_iter()
        .filter(|server| labels.insert(server.label.clone()))
        .collect()
}

fn parse_all(texts: &[String], directory: &Path) -> Result<Vec<RocksServer>, Fault> {
    texts
        .iter()
        .map(|text| RocksServer::parse(text, directory))
        .collect()
}
