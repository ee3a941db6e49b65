//! The rocks servers of a command, in their order.
//!
//! LuaRocks merges its servers and takes the highest version. Anyone can then replace a private rock by publishing its name
//! with a higher version. Here a rock comes from the first server that has a matching version, and an installed rock from the
//! server that it came from.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use kctl_package::limits::MAX_COMPRESSED;
use kctl_rocks::{Manifest, Requirement, RockFile, full_name};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::RockOrigin;

use super::index::Index;
use super::server::Server;
use crate::Host;
use crate::download::{self, Credentials, Downloader, Failure, Kind};

pub const PUBLIC: &str = "https://luarocks.org";

/// What the user's configuration says about rocks servers.
#[derive(Debug)]
pub struct Config {
    /// They replace the public server.
    pub servers: Vec<String>,
    /// URL of a server → file with its password or token.
    pub credentials: BTreeMap<String, PathBuf>,
    /// Relative paths start here.
    pub directory: PathBuf,
    /// The error of a configuration that exists but cannot be read. It may name servers.
    pub unreadable: Option<Fault>,
}

#[derive(Debug)]
pub struct Servers {
    pub(crate) host: &'static dyn Host,
    pub(crate) http: Downloader,
    unreadable: Option<Fault>,
    list: Vec<Server>,
    choice: Choice,
    /// By the name of the rock, without its namespace.
    homes: BTreeMap<String, Home>,
    /// By [`Server::address`].
    indexes: BTreeMap<String, Index>,
}

/// Where the list of servers comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Choice {
    Default,
    /// The configuration, a lock, a bundle or an installed release.
    Recorded,
    CommandLine,
}

/// Where an installed rock came from.
#[derive(Debug, Default)]
struct Home {
    namespace: Option<String>,
    /// `None` if the command line names the servers.
    server: Option<Server>,
}

/// The servers that may supply a rock, as far as their manifests were read.
#[derive(Default)]
struct Reach<'a> {
    manifests: Vec<(Server, &'a Manifest)>,
    failures: Vec<(Server, &'a Failure)>,
    /// The next server to read.
    unread: Option<Server>,
    /// The failure that excludes all later servers.
    stop: Option<Fault>,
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
    /// The servers of the command line, else those of the configuration, else the public one. Asks none of them yet.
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
        let credential = |(server, file): (&String, &PathBuf)| {
            let url = download::url(server).or_else(|| download::url(&format!("https://{server}")));
            let invalid = || {
                Fault::new(
                    Code::CONFIG_INVALID,
                    "a key of [rocks.credentials] is not the URL of a server",
                )
            };
            Ok((url.ok_or_else(invalid)?, directory.join(file)))
        };
        let credentials = Credentials(
            credentials
                .iter()
                .map(credential)
                .collect::<Result<_, Fault>>()?,
        );

        let (choice, list) = match (named, &servers[..]) {
            ([], []) => (Choice::Default, vec![Server::parse(PUBLIC, &directory)?]),
            ([], configured) => (Choice::Recorded, parse_all(configured, &directory)?),
            (given, _) => (Choice::CommandLine, parse_all(given, Path::new(""))?),
        };
        let http = Downloader::new(credentials);
        let list = distinct(list);
        Ok(Self {
            host,
            http,
            unreadable,
            list,
            choice,
            homes: BTreeMap::new(),
            indexes: BTreeMap::new(),
        })
    }

    /// Whether the user chose the servers.
    pub fn is_named(&self) -> bool {
        self.choice != Choice::Default
    }

    pub fn is_from_command_line(&self) -> bool {
        self.choice == Choice::CommandLine
    }

    pub fn replace(&mut self, servers: Vec<Server>) {
        (self.list, self.choice) = (distinct(servers), Choice::Recorded);
    }

    pub fn all(&self) -> impl Iterator<Item = &Server> {
        self.list.iter()
    }

    /// Takes a rock only from its origin; with servers on the command line, from its namespace on those. The first origin of a
    /// name counts.
    ///
    /// # Errors
    /// `ADDRESS_INVALID`.
    pub fn remember(&mut self, origin: &RockOrigin) -> Result<(), Fault> {
        let Requirement {
            name, namespace, ..
        } = Requirement::any(&origin.rock);
        let server = (!self.is_from_command_line())
            .then(|| server_of(origin))
            .transpose()?;
        self.homes.entry(name).or_insert(Home { namespace, server });
        Ok(())
    }

    /// Makes [`Self::remember`] ignore this name.
    pub fn ignore_origin(&mut self, name: &str) {
        self.homes.insert(name.to_owned(), Home::default());
    }

    pub fn forget_origins(&mut self) {
        self.homes.clear();
    }

    /// Remembers the rocks of an installed release, and adds their servers for dependencies that it did not have.
    ///
    /// # Errors
    /// `ADDRESS_INVALID`.
    pub fn follow(&mut self, own: &RockOrigin, libraries: &[RockOrigin]) -> Result<(), Fault> {
        let mut list = if self.is_named() {
            self.list.clone()
        } else {
            Vec::new()
        };
        let first = server_of(own)?;
        let is_listed = list
            .iter()
            .take_while(|server| !server.is_public())
            .any(|server| *server == first);
        if !first.is_public() && !is_listed {
            list.insert(0, first);
        }

        let mut others = Vec::new();
        for origin in std::iter::once(own).chain(libraries) {
            self.remember(origin)?;
            others.push(server_of(origin)?);
        }
        others.sort_by_key(Server::is_public);
        self.replace([list, others].concat());
        Ok(())
    }

    fn home(&self, wanted: &Requirement) -> Option<&Home> {
        let home = self.homes.get(&wanted.name);
        home.filter(|home| wanted.namespace.is_none() || wanted.namespace == home.namespace)
    }

    /// The servers to ask for a rock, each with the rock's namespace.
    fn route(&self, wanted: &Requirement) -> Vec<Server> {
        let home = self.home(wanted);
        let namespace = home
            .map_or(&wanted.namespace, |home| &home.namespace)
            .as_deref();
        let servers = home
            .and_then(|home| home.server.as_ref())
            .map_or(&self.list[..], std::slice::from_ref);
        servers
            .iter()
            .map(|server| server.of_user(namespace))
            .collect()
    }

    fn reach(&self, wanted: &Requirement) -> Reach<'_> {
        let mut reach = Reach::default();
        let mut route = self.route(wanted).into_iter();
        loop {
            let next = route.next();
            let mut failures = reach.failures.iter();
            reach.stop = failures
                .find_map(|(failed, failure)| failure.stop(&self.http, failed, next.as_ref()));
            let Some(server) = next.filter(|_| reach.stop.is_none()) else {
                return reach;
            };
            let Some(index) = self.indexes.get(&server.address()) else {
                return Reach {
                    unread: Some(server),
                    ..reach
                };
            };
            reach.manifests.extend(
                index
                    .manifest
                    .iter()
                    .map(|manifest| (server.clone(), manifest)),
            );
            reach.failures.extend(
                index
                    .failure
                    .iter()
                    .map(|failure| (server.clone(), failure)),
            );
        }
    }

    /// Reads the manifests that may list a rock. Fails if it can read no manifest.
    async fn load(&mut self, wanted: &Requirement) -> Result<(), Fault> {
        // The public server must not stand in for servers that kctl cannot know.
        if let Some(fault) = self.unreadable.clone().filter(|_| !self.is_named()) {
            return Err(fault);
        }
        while let Some(server) = self.reach(wanted).unread {
            let index = Index::read(&server, &self.http).await;
            self.indexes.insert(server.address(), index);
        }

        let reach = self.reach(wanted);
        let first = reach
            .failures
            .first()
            .map(|(_, failure)| failure.fault.clone());
        match reach.stop.or(first) {
            Some(fault) if reach.manifests.is_empty() => Err(self.with_home(wanted, fault)),
            _ => Ok(()),
        }
    }

    fn report(&mut self, wanted: &Requirement) {
        for server in self.route(wanted) {
            self.indexes
                .get_mut(&server.address())
                .into_iter()
                .for_each(|index| index.report(self.host));
        }
    }

    /// Says why kctl asked only one server for a rock.
    pub fn with_home(&self, wanted: &Requirement, mut fault: Fault) -> Fault {
        if let Some(server) = self.home(wanted).and_then(|home| home.server.as_ref()) {
            fault.message += &format!("; the installed {} came from {}", wanted.name, server.label);
            fault.hint += "; if the rock has moved, name its new server with --rocks-server";
        }
        fault
    }

    /// The error of a server that has failed.
    pub fn down(&self) -> Option<&Fault> {
        self.indexes
            .values()
            .find_map(|index| Some(&index.failure.as_ref()?.fault))
    }

    /// The names of all rocks in the namespace of `wanted`.
    pub fn names(&self, wanted: &Requirement) -> BTreeSet<&str> {
        self.reach(wanted)
            .manifests
            .into_iter()
            .flat_map(|(_, manifest)| manifest.names())
            .collect()
    }

    /// The files of a rock in the loaded manifests, the preferred one first: by server, releases before pre-releases, then the
    /// newest.
    pub fn offers(&self, wanted: &Requirement) -> Vec<Offer> {
        let of_server = |(server, manifest): (Server, &Manifest)| {
            let mut files = manifest.files(&wanted.name);
            files
                .sort_by_key(|file| (file.version.is_development(), file.version.is_pre_release()));
            files.into_iter().map(move |file| Offer {
                server: server.clone(),
                file,
            })
        };
        self.reach(wanted)
            .manifests
            .into_iter()
            .flat_map(of_server)
            .collect()
    }

    /// The rocks in the namespace of `part` whose names contain its name.
    pub async fn search(&mut self, part: &Requirement) -> Result<Vec<Requirement>, Fault> {
        self.load(part).await?;
        let names = self
            .names(part)
            .into_iter()
            .filter(|name| name.contains(&part.name));
        let found: Vec<Requirement> = names
            .map(|name| Requirement::any(&full_name(part.namespace.as_deref(), name)))
            .collect();
        if let Some(fault) = self.reach(part).stop.filter(|_| found.is_empty()) {
            return Err(fault);
        }
        self.report(part);
        Ok(found)
    }

    /// Like [`Self::offers`], but looks beyond a server's manifest for Lua 5.1 before it goes on to the next server.
    ///
    /// # Errors
    /// That of a server which may have the rock, and which kctl must not skip.
    pub async fn find(&mut self, wanted: &Requirement) -> Result<Vec<Offer>, Fault> {
        self.look(wanted, false).await?;
        self.found(wanted)
    }

    /// The files of a rock for all versions of Lua.
    pub async fn find_all(&mut self, wanted: &Requirement) -> Result<Vec<Offer>, Fault> {
        self.look(wanted, true).await?;
        self.found(wanted)
    }

    async fn look(&mut self, wanted: &Requirement, everywhere: bool) -> Result<(), Fault> {
        self.load(wanted).await?;
        for server in self.route(wanted) {
            let is_reached = self
                .reach(wanted)
                .manifests
                .iter()
                .any(|(reached, _)| *reached == server);
            let Some(index) = self
                .indexes
                .get_mut(&server.address())
                .filter(|_| is_reached)
            else {
                continue;
            };
            if everywhere || !index.has(wanted) {
                index.add_unlisted(&server, &self.http, wanted).await;
            }
            if !everywhere && index.has(wanted) {
                break;
            }
        }
        Ok(())
    }

    fn found(&mut self, wanted: &Requirement) -> Result<Vec<Offer>, Fault> {
        let offers = self.offers(wanted);
        if self.reach(wanted).stop.is_some()
            && !offers
                .iter()
                .any(|offer| wanted.admits(&offer.file.version))
        {
            return Err(self.not_found(wanted));
        }
        self.report(wanted);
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
            .find(|offer| wanted.admits(&offer.file.version))
            .ok_or_else(|| self.not_found(wanted))
    }

    /// The first rock with a usual name for a plugin. A stranger may have published that name on the public server. So that
    /// server counts only if the user named it; for a plugin that is installed, only on the command line.
    pub async fn rock_for_plugin(
        &mut self,
        plugin: &str,
        is_installed: bool,
    ) -> Result<Option<RockOrigin>, Fault> {
        if !self.is_named() {
            return Ok(None);
        }
        let usual = ["kong-plugin-", "", "kong-"]
            .map(|prefix| Requirement::any(&format!("{prefix}{plugin}")));
        let mut offers = Vec::new();
        for wanted in &usual {
            self.look(wanted, false).await?;
        }
        usual
            .iter()
            .for_each(|wanted| offers.extend(self.offers(wanted)));
        offers.retain(|offer| {
            !is_installed || self.is_from_command_line() || !offer.server.is_public()
        });

        let place = |offer: &&Offer| {
            self.list
                .iter()
                .position(|server| server.label == offer.server.label)
        };
        let Some(offer) = offers.iter().min_by_key(place) else {
            return self
                .reach(&usual[0])
                .stop
                .or_else(|| self.down().cloned())
                .map_or(Ok(None), Err);
        };
        let version = offer.file.version.to_string();
        Ok(Some(RockOrigin {
            rock: offer.rock(),
            version,
            server: offer.server.label.clone(),
        }))
    }

    pub fn not_found(&self, wanted: &Requirement) -> Fault {
        let name = wanted.full_name();
        let reach = self.reach(wanted);
        let rock = wanted
            .version()
            .map_or_else(|| name.clone(), |version| format!("{name} {version}"));
        let asked: Vec<String> = reach
            .manifests
            .iter()
            .map(|(server, _)| server.address())
            .collect();
        let missing = format!("{rock} is not on {}", asked.join(" or "));

        let mut versions: Vec<String> = self
            .offers(wanted)
            .iter()
            .map(|offer| offer.file.version.to_string())
            .collect();
        versions.dedup();
        versions.truncate(8);
        let near = Manifest::near(self.names(wanted).into_iter(), &wanted.name).into_iter();
        let near: Vec<String> = near
            .map(|near| full_name(wanted.namespace.as_deref(), near))
            .collect();
        let (message, hint) = match (&versions[..], &near[..]) {
            ([], []) => (
                missing,
                format!("kctl plugin search WORD; for a directory write ./{name}"),
            ),
            ([], near) => (missing, format!("did you mean {}?", near.join(" or "))),
            (versions, _) => (
                format!("{missing}; there are {}", versions.join(", ")),
                format!("name one of them, e.g. {name}@{}", versions[0]),
            ),
        };

        let and = |fault: &Fault| {
            Fault::new(
                fault.code.clone(),
                format!("{message}; and {}", fault.message),
            )
        };
        let fault = match (&reach.stop, reach.failures.first()) {
            (Some(stop), _) => and(stop).hint(stop.hint.clone()),
            (None, Some((_, down))) => and(&down.fault).hint(hint),
            (None, None) => Fault::new(Code::ROCK_NOT_FOUND, message.clone()).hint(hint),
        };
        self.with_home(wanted, fault)
    }

    /// Downloads the first file of a version that arrives: another file of the same server, or that of a mirror.
    pub async fn download(&self, wanted: &Requirement) -> Result<(Offer, Vec<u8>), Fault> {
        let mut failures: Vec<(Server, Failure)> = Vec::new();
        for offer in self
            .offers(wanted)
            .into_iter()
            .filter(|offer| Some(&offer.file.version) == wanted.version())
        {
            let mut others = failures
                .iter()
                .filter(|(failed, _)| *failed != offer.server);
            if let Some(stop) =
                others.find_map(|(failed, why)| why.stop(&self.http, failed, Some(&offer.server)))
            {
                return Err(stop);
            }

            let name = offer.file.to_string();
            match offer.server.file(&self.http, &name, MAX_COMPRESSED).await {
                Ok(bytes) => {
                    failures
                        .iter()
                        .for_each(|(_, failure)| self.host.skipped(&failure.fault.message));
                    return Ok((offer, bytes));
                }
                Err(Failure {
                    kind: Kind::Unclear | Kind::Refused,
                    fault,
                }) => return Err(fault),
                Err(failure) => failures.push((offer.server, failure)),
            }
        }
        let first = failures.into_iter().next();
        Err(first.map_or_else(
            || self.not_found(wanted),
            |(_, failure)| self.with_home(wanted, failure.fault),
        ))
    }
}

fn server_of(origin: &RockOrigin) -> Result<Server, Fault> {
    Server::parse(&origin.server, Path::new("")).map_err(|fault| {
        let message = format!("the origin of {}: {}", origin.rock, fault.message);
        Fault::new(fault.code, message).hint("name the rock's server with --rocks-server")
    })
}

fn distinct(servers: Vec<Server>) -> Vec<Server> {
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
