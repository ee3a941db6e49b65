//! The rocks servers of a command, in their order.
//!
//! LuaRocks merges its servers and takes the highest version. Anyone can then replace a private rock by publishing its name
//! with a higher version. Here a rock comes from the first server that has a matching version.

use std::collections::BTreeSet;
use std::path::Path;

use kctl_package::Limits;
use kctl_rocks::{MANIFESTS, Manifest, Requirement, RockFile};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;

use super::server::{Failure, Server};
use crate::cli::ServerArgs;
use crate::context;
use crate::download::{self, Credentials, Downloader};

pub const PUBLIC: &str = "https://luarocks.org";

#[derive(Debug)]
pub struct Servers {
    pub http: Downloader,
    entries: Vec<Entry>,
    /// Whether the user chose the servers.
    is_named: bool,
}

#[derive(Debug)]
struct Entry {
    server: Server,
    index: Index,
    /// The manifest for all versions of Lua, once it was needed.
    unfiltered: Option<Manifest>,
}

#[derive(Debug)]
enum Index {
    Unread,
    Read(Manifest),
    Down(Fault),
}

/// A file that a server lists.
#[derive(Clone, Debug)]
pub struct Offer {
    pub server: Server,
    pub file: RockFile,
}

impl Servers {
    /// The servers of the command line, else those of the configuration, else the public one. Asks none of them yet.
    ///
    /// # Errors
    /// `CONFIG_INVALID`, `ADDRESS_INVALID`.
    pub fn open(args: &ServerArgs) -> Result<Self, Fault> {
        let (config, directory) = (context::rocks()?, context::directory());
        let credential = |(server, file): (&String, &std::path::PathBuf)| {
            let url = download::url(server).or_else(|| download::url(&format!("https://{server}")));
            let invalid = || {
                Fault::new(Code::CONFIG_INVALID, "a key of [rocks.credentials] is not the URL of a server")
            };
            Ok((url.ok_or_else(invalid)?, directory.join(file)))
        };
        let credentials =
            Credentials(config.credentials.iter().map(credential).collect::<Result<_, Fault>>()?);

        let mut servers = Self { http: Downloader::new(credentials), entries: Vec::new(), is_named: false };
        match (&args.rocks_servers[..], &config.servers[..]) {
            ([], []) => servers.entries.push(Entry::new(Server::parse(PUBLIC, &directory)?)),
            ([], configured) => servers.replace(parse_all(configured, &directory)?),
            (given, _) => servers.replace(parse_all(given, Path::new(""))?),
        }
        Ok(servers)
    }

    pub fn is_named(&self) -> bool {
        self.is_named
    }

    pub fn replace(&mut self, servers: Vec<Server>) {
        self.entries.clear();
        for server in servers {
            if self.entries.iter().all(|entry| entry.server != server) {
                self.entries.push(Entry::new(server));
            }
        }
        self.is_named = true;
    }

    pub fn all(&self) -> impl Iterator<Item = &Server> {
        self.entries.iter().map(|entry| &entry.server)
    }

    /// Reads the manifests. A server that is down is skipped with a warning, unless all are.
    pub async fn load(&mut self) -> Result<(), Fault> {
        let has_several = self.entries.len() > 1;
        for entry in self.entries.iter_mut().filter(|entry| matches!(entry.index, Index::Unread)) {
            entry.index = match entry.server.manifest(&self.http, &MANIFESTS).await {
                Ok(manifest) => Index::Read(manifest),
                Err(Failure::Denied(fault)) => return Err(fault),
                Err(Failure::Missing(fault) | Failure::Down(fault)) => {
                    if has_several {
                        eprintln!("▲ skipped    {}", fault.message);
                    }
                    Index::Down(fault)
                }
            };
        }
        match self.down() {
            Some(fault) if self.manifests().next().is_none() => Err(fault.clone()),
            _ => Ok(()),
        }
    }

    fn manifests(&self) -> impl Iterator<Item = (&Server, &Manifest)> {
        self.entries.iter().filter_map(|entry| match &entry.index {
            Index::Read(manifest) => Some((&entry.server, manifest)),
            _ => None,
        })
    }

    /// The error of the first server that did not answer.
    pub fn down(&self) -> Option<&Fault> {
        self.entries.iter().find_map(|entry| match &entry.index {
            Index::Down(fault) => Some(fault),
            _ => None,
        })
    }

    /// The names of all rocks of the loaded manifests.
    pub fn names(&self) -> BTreeSet<&str> {
        self.manifests().flat_map(|(_, manifest)| manifest.names()).collect()
    }

    /// The files of a rock in the loaded manifests, the preferred one first: by server, releases before pre-releases, then the
    /// newest.
    pub fn offers(&self, name: &str) -> Vec<Offer> {
        let of_server = |(server, manifest): (&Server, &Manifest)| {
            let mut files = manifest.files(name);
            files.sort_by_key(|file| (file.version.is_development(), file.version.is_pre_release()));
            files.into_iter().map(|file| Offer { server: server.clone(), file }).collect::<Vec<_>>()
        };
        self.manifests().flat_map(of_server).collect()
    }

    /// Like [`Self::offers`], but looks beyond a server's manifest for Lua 5.1 before it goes on to the next server.
    pub async fn find(&mut self, wanted: &Requirement) -> Result<Vec<Offer>, Fault> {
        self.load().await?;
        for entry in &mut self.entries {
            if !entry.has(wanted) {
                entry.add_unlisted(&self.http, wanted).await;
            }
            if entry.has(wanted) {
                break;
            }
        }
        Ok(self.offers(&wanted.name))
    }

    /// The files of a rock for all versions of Lua.
    pub async fn find_all(&mut self, name: &str) -> Result<Vec<Offer>, Fault> {
        self.load().await?;
        for entry in &mut self.entries {
            entry.add_unlisted(&self.http, &Requirement::any(name)).await;
        }
        Ok(self.offers(name))
    }

    /// The preferred file that `wanted` admits.
    ///
    /// # Errors
    /// `ROCK_NOT_FOUND`; `DOWNLOAD_FAILED` if a server that may have it is down.
    pub async fn choose(&mut self, wanted: &Requirement) -> Result<Offer, Fault> {
        let offers = self.find(wanted).await?;
        offers
            .into_iter()
            .find(|offer| wanted.admits(&offer.file.version))
            .ok_or_else(|| self.not_found(wanted))
    }

    /// The rock with a usual name for a plugin. It never looks on the public server unless the user named that: a stranger may
    /// have published the name there.
    pub async fn rock_for_plugin(&mut self, plugin: &str) -> Result<Option<String>, Fault> {
        if !self.is_named {
            return Ok(None);
        }
        self.load().await?;
        let usual = ["kong-plugin-", "", "kong-"].map(|prefix| format!("{prefix}{}", plugin.to_lowercase()));
        let on_server =
            |(_, manifest): (_, &Manifest)| usual.iter().find(|name| !manifest.files(name).is_empty());
        Ok(self.manifests().find_map(on_server).cloned())
    }

    pub fn not_found(&self, wanted: &Requirement) -> Fault {
        let name = &wanted.name;
        let rock = wanted.version().map_or_else(|| name.clone(), |version| format!("{name} {version}"));
        let asked: Vec<&str> = self.manifests().map(|(server, _)| server.label.as_str()).collect();
        let missing = format!("{rock} is not on {}", asked.join(" or "));

        let mut versions: Vec<String> =
            self.offers(name).iter().map(|offer| offer.file.version.to_string()).collect();
        versions.dedup();
        versions.truncate(8);
        let near = Manifest::near(self.names().into_iter(), name);
        let (message, hint) = match (&versions[..], &near[..]) {
            ([], []) => (missing, format!("kctl plugin search WORD; for a directory write ./{name}")),
            ([], near) => (missing, format!("did you mean {}?", near.join(" or "))),
            (versions, _) => (
                format!("{missing}; there are {}", versions.join(", ")),
                format!("name one of them, e.g. {name}@{}", versions[0]),
            ),
        };
        match self.down() {
            Some(down) => {
                Fault::new(down.code.clone(), format!("{message}; and {}", down.message)).hint(hint)
            }
            None => Fault::new(Code::ROCK_NOT_FOUND, message).hint(hint),
        }
    }

    /// Downloads the first of these files that arrives, so later servers are mirrors of earlier ones.
    pub async fn download(&self, offers: Vec<Offer>) -> Result<(Offer, Vec<u8>), Fault> {
        let mut failures: Vec<Failure> = Vec::new();
        for offer in offers {
            match offer
                .server
                .file(&self.http, &offer.file.to_string(), Limits::default().max_compressed)
                .await
            {
                Ok(bytes) => {
                    for failure in failures {
                        eprintln!("▲ skipped    {}", Fault::from(failure).message);
                    }
                    return Ok((offer, bytes));
                }
                Err(Failure::Denied(fault)) => return Err(fault),
                Err(failure) => failures.push(failure),
            }
        }
        let first = failures.into_iter().next();
        Err(first.map_or_else(|| Fault::new(Code::ROCK_NOT_FOUND, "no server has the rock"), Fault::from))
    }
}

impl Entry {
    fn new(server: Server) -> Self {
        Self { server, index: Index::Unread, unfiltered: None }
    }

    fn has(&self, wanted: &Requirement) -> bool {
        let Index::Read(manifest) = &self.index else { return false };
        manifest.files(&wanted.name).iter().any(|file| wanted.admits(&file.version))
    }

    /// Adds files that the manifest leaves out: those of rocks that exclude Lua 5.1, often by mistake, and archived ones.
    async fn add_unlisted(&mut self, http: &Downloader, wanted: &Requirement) {
        let Index::Read(manifest) = &mut self.index else { return };
        if self.unfiltered.is_none() {
            self.unfiltered = Some(self.server.manifest(http, &["manifest"]).await.unwrap_or_default());
        }
        let listed = self.unfiltered.iter().flat_map(|all| all.files(&wanted.name));
        let listed: Vec<RockFile> = listed.filter(|file| wanted.admits(&file.version)).collect();
        listed.iter().for_each(|file| manifest.add(file));

        let Some(version) = wanted.version().filter(|v| v.revision().is_some() && listed.is_empty()) else {
            return;
        };
        for file in RockFile::guesses(&wanted.name, version) {
            if self.server.file(http, &file.to_string(), Limits::default().max_compressed).await.is_ok() {
                return manifest.add(&file);
            }
        }
    }
}

fn parse_all(texts: &[String], directory: &Path) -> Result<Vec<Server>, Fault> {
    texts.iter().map(|text| Server::parse(text, directory)).collect()
}
