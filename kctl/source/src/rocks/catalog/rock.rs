//! A downloaded rock (a LuaRocks package), and how kctl reads its rockspec.

use std::path::{Path, PathBuf};

use kctl_package::limits::MAX_FILE_BYTES;
use kctl_package::{Evaluator, RockContents, RockspecInfo, is_rockspec, rockspec_of};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::RockOrigin;
use kctl_rocks::{LockedRock, Requirement};

use crate::rocks::server::{self, RocksServer};

/// A downloaded rock.
#[derive(Clone, Debug)]
pub struct Rock {
    /// Its name, version, server and digest, as a lock records them.
    pub entry: LockedRock,
    pub info: RockspecInfo,
    /// Where it was downloaded from. If that is a bundle, an archive of rocks for offline use,
    /// `entry` names the server that the bundle was made from.
    pub server: RocksServer,
    /// A rock; or a rockspec, until [`super::RockCatalog::fetch_with_sources`] has fetched its
    /// sources.
    pub path: PathBuf,
}

/// What a release takes from the rock that it is packed from.
#[derive(Clone, Debug, Default)]
pub struct PublishedRock {
    /// `None` for a development version, which does not identify the contents.
    pub version: Option<String>,
    pub origin: Option<RockOrigin>,
}

impl Rock {
    /// # Errors
    /// `ROCKSPEC_INVALID`.
    pub fn requirements(&self) -> Result<Vec<Requirement>, Fault> {
        parse_requirements(&self.entry.file, &self.info.dependencies)
    }

    pub fn label(&self) -> String {
        format!("{} {}", self.entry.full_name(), self.entry.version)
    }

    pub fn published(&self) -> PublishedRock {
        let version = &self.entry.version;
        PublishedRock {
            version: (!version.is_development()).then(|| version.release().to_owned()),
            origin: Some(origin(&self.entry)),
        }
    }

    /// Reads its modules. If it is only a rockspec, its sources must have been fetched first.
    pub fn contents(&self, lua: &dyn Evaluator) -> Result<RockContents, Fault> {
        RockContents::read(&self.path, lua).map_err(|e| prefix_with_file(&self.entry.file, e))
    }
}

/// Where a rock came from, in the form that a release records.
pub fn origin(rock: &LockedRock) -> RockOrigin {
    RockOrigin {
        rock: rock.full_name(),
        version: rock.version.to_string(),
        server: rock.server.clone(),
    }
}

/// Reads the rockspec of a rock, an archive or a directory, or a rockspec itself.
pub fn describe(path: &Path, lua: &dyn Evaluator) -> Result<RockspecInfo, Fault> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let rockspec = if is_rockspec(path) {
        Some((
            name.to_string(),
            server::read_local_file(path, MAX_FILE_BYTES)?,
        ))
    } else {
        rockspec_of(path).map_err(|e| prefix_with_file(&name, e))?
    };
    let (file, text) = rockspec.ok_or_else(|| {
        Fault::new(Code::ROCKSPEC_INVALID, format!("{name} has no rockspec"))
            .hint("`kctl plugin pack` and `luarocks pack` write rocks")
    })?;
    RockspecInfo::read(&file, &text, lua)
}

/// Parses the dependencies of the rockspec of `owner`.
///
/// # Errors
/// `ROCKSPEC_INVALID`.
pub fn parse_requirements(owner: &str, dependencies: &[String]) -> Result<Vec<Requirement>, Fault> {
    let parse = |text: &String| {
        Requirement::parse(text).ok_or_else(|| {
            Fault::new(
                Code::ROCKSPEC_INVALID,
                format!("{owner}: LuaRocks cannot read the dependency {text:?}"),
            )
            .hint("write NAME, or NAME with constraints such as `>= 1.2, < 2` or `~> 1.2`")
        })
    };
    dependencies.iter().map(parse).collect()
}

fn prefix_with_file(file: &str, error: Fault) -> Fault {
    Fault {
        message: format!("{file}: {}", error.message),
        ..error
    }
}
