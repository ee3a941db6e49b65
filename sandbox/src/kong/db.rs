//! The datastore of the stand-in, kctl's imitation of Kong. All entities are in one JSON file.
//!
//! With `database = postgres`, the file stands for the database: it lies in the directory that
//! `pg_host` names, as a Postgres socket would, and all nodes with the same directory and
//! `pg_database` share it. A missing directory means that the database is down. With
//! `database = off`, the file belongs to the node, at the place of Kong's LMDB.

mod declarative;
mod errors;
mod lua_text;
pub mod migrations;
mod operations;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::rc::Rc;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::kong::conf::EffectiveConf;

pub use declarative::{EntityError, ParseError, ParsedConfig, parse as parse_declarative};
pub use errors::ApiError;
pub use operations::{PageQuery, ParentFilter, name_field, reference_field};

/// The entity kinds a store can hold.
pub const KINDS: [&str; 5] = [
    "services",
    "routes",
    "consumers",
    "plugins",
    "keyauth_credentials",
];

/// The hash of an empty configuration.
pub const EMPTY_HASH: &str = "00000000000000000000000000000000";

/// Kong's message about a Postgres that does not answer.
pub const UNREACHABLE: &str =
    "[PostgreSQL error] failed to retrieve PostgreSQL server_version_num: connection refused";

/// Everything a datastore holds.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Data {
    /// Grows with every write.
    pub version: u64,
    /// MD5 of the declarative configuration the data came from, if it did.
    pub hash: String,
    /// Entities by kind and id; Kong pages through them in this order.
    pub entities: BTreeMap<String, BTreeMap<String, Value>>,
    #[serde(default)]
    pub migrations: MigrationRecord,
}

/// Migrations of plugins that are complete, and those that wait for `kong migrations finish`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct MigrationRecord {
    pub executed: migrations::Names,
    pub pending: migrations::Names,
}

impl Default for Data {
    fn default() -> Self {
        Self {
            version: 0,
            hash: EMPTY_HASH.to_owned(),
            entities: BTreeMap::new(),
            migrations: MigrationRecord::default(),
        }
    }
}

impl Data {
    /// The entities of one kind in id order.
    pub fn all<'a>(&'a self, kind: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
        self.entities
            .get(kind)
            .into_iter()
            .flat_map(|table| table.values())
    }

    /// The distinct names of all configured plugins, including disabled ones.
    pub fn plugin_names(&self) -> Vec<String> {
        let mut names: Vec<String> = self
            .all("plugins")
            .filter_map(|row| row["name"].as_str())
            .map(str::to_owned)
            .collect();
        names.sort();
        names.dedup();
        names
    }

    /// Kong's error about the first configured plugin that is not among `loaded`.
    pub fn unloaded_plugin_error(&self, loaded: &[String]) -> Option<String> {
        let missing = self
            .plugin_names()
            .into_iter()
            .find(|name| !loaded.contains(name))?;
        Some(format!("{missing} plugin is in use but not enabled"))
    }
}

/// Identifies a state of the file without reading it.
#[derive(Debug, PartialEq, Eq)]
struct FileStamp {
    inode: u64,
    modified_secs: i64,
    modified_nanos: i64,
    size: u64,
}

/// The file that stands for Postgres: `<pg_host>/<pg_database>[.<pg_schema>].kongdb`.
fn database_file(conf: &EffectiveConf) -> Option<PathBuf> {
    let directory = PathBuf::from(conf.text("pg_host"));
    if !directory.is_absolute() {
        return None;
    }
    let database = conf.text("pg_database");
    let name = match conf.get("pg_schema") {
        Some(schema) => format!("{database}.{schema}.kongdb"),
        None => format!("{database}.kongdb"),
    };
    Some(directory.join(name))
}

/// Access to one datastore.
#[derive(Debug)]
pub struct DatastoreHandle {
    /// The JSON file. `None` if `pg_host` is no absolute path, which counts as an unreachable
    /// database.
    path: Option<PathBuf>,
    is_database: bool,
    /// The data that was read last. It is reused while the file is unchanged.
    cache: RefCell<Option<(FileStamp, Rc<Data>)>>,
}

impl DatastoreHandle {
    /// The datastore a configuration names.
    pub fn new(conf: &EffectiveConf) -> Self {
        let is_database = conf.has_database();
        let path = if is_database {
            database_file(conf)
        } else {
            let lmdb_dir = conf.prefix().join(conf.text("lmdb_environment_path"));
            Some(lmdb_dir.join("data.mdb"))
        };
        Self {
            path,
            is_database,
            cache: RefCell::new(None),
        }
    }

    /// Whether the store stands for Postgres, which other nodes may share. Otherwise it is the
    /// private store of a node without a database.
    pub fn is_database(&self) -> bool {
        self.is_database
    }

    /// Whether the store stands for a Postgres that does not answer.
    pub fn is_database_down(&self) -> bool {
        self.is_database && !self.is_reachable()
    }

    /// Whether the directory of the file exists, which simulates a database that answers.
    pub fn is_reachable(&self) -> bool {
        self.path
            .as_ref()
            .and_then(|path| path.parent())
            .is_some_and(std::path::Path::is_dir)
    }

    /// The present data. Fails when the database is down.
    pub fn read(&self) -> io::Result<Rc<Data>> {
        let path = self.path()?;
        let file = match File::open(path) {
            Ok(file) => file,
            // The first write creates the file. Until then, the datastore is empty.
            Err(error) if error.kind() == io::ErrorKind::NotFound && self.is_reachable() => {
                return Ok(Rc::new(Data::default()));
            }
            Err(error) => return Err(error),
        };
        let meta = file.metadata()?;
        let stamp = FileStamp {
            inode: meta.ino(),
            modified_secs: meta.mtime(),
            modified_nanos: meta.mtime_nsec(),
            size: meta.len(),
        };
        if let Some((cached_stamp, data)) = self.cache.borrow().as_ref()
            && *cached_stamp == stamp
        {
            return Ok(Rc::clone(data));
        }

        // A new prefix has an empty file in the place of LMDB.
        let data: Data = if meta.len() == 0 {
            Data::default()
        } else {
            serde_json::from_reader(io::BufReader::new(file)).map_err(io::Error::other)?
        };
        let data = Rc::new(data);
        *self.cache.borrow_mut() = Some((stamp, Rc::clone(&data)));
        Ok(data)
    }

    /// Changes the data under the store's lock. An `Err` of `change` leaves everything as it was.
    pub fn write<T, E: From<io::Error>>(
        &self,
        change: impl FnOnce(&mut Data) -> Result<T, E>,
    ) -> Result<T, E> {
        let path = self.path()?;
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(path.with_extension("lock"))?;
        lock.lock()?;

        let mut data = (*self.read()?).clone();
        let result = change(&mut data)?;
        data.version += 1;

        // Readers take no lock, so the file is replaced atomically.
        let text = serde_json::to_vec(&data).map_err(io::Error::other)?;
        let temporary = path.with_extension(format!("new-{}", std::process::id()));
        std::fs::write(&temporary, text)?;
        std::fs::rename(&temporary, path)?;
        Ok(result)
    }

    /// Replaces all entities by those of a declarative configuration.
    pub fn replace_entities(&self, new: Data) -> io::Result<()> {
        self.write(|data| {
            data.entities = new.entities;
            data.hash = new.hash;
            Ok(())
        })
    }

    fn path(&self) -> io::Result<&PathBuf> {
        self.path
            .as_ref()
            .ok_or_else(|| io::Error::from(io::ErrorKind::ConnectionRefused))
    }
}
