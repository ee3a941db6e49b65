//! The manifest of a rocks server: which files it has of which rock and version.
//!
//! ```text
//! repository = {
//!    ["lua-resty-http"] = { ["0.17.2-0"] = { { arch = "rockspec" }, { arch = "src" } } },
//! }
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write as _};
use std::io::{Cursor, Read as _};

use kctl_package::lua::visit_strings;
use kctl_package::{rock, strip_kong_prefix};
use kctl_protocol::encoding::decode_lossy;
use serde_json::{Map, Value, json};

use crate::{RockVersion, is_name};

/// The names of a server's manifest, in the order in which to try them. The JSON file comes late
/// because LuaRocks does not update it, so it may be out of date. Plain `manifest` comes last
/// because it also lists rocks that exclude Lua 5.1.
pub const MANIFESTS: [&str; 4] = [
    "manifest-5.1.zip",
    "manifest-5.1",
    "manifest-5.1.json",
    "manifest",
];
/// Bytes of a manifest, packed or unpacked. That of the public server has about 5 MiB.
pub const MAX_MANIFEST: u64 = 64 << 20;
/// The kinds of files that need no compiler, the most convenient first.
const PORTABLE_ARCHS: [&str; 3] = ["all", "src", "rockspec"];
const MAX_SUGGESTIONS: usize = 3;

/// One file on a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RockFile {
    pub name: String,
    pub version: RockVersion,
    /// `all`, `src`, `rockspec` or a platform such as `linux-x86_64`.
    pub arch: String,
}

impl RockFile {
    /// Parses `NAME-VERSION-REVISION.ARCH.rock` and `NAME-VERSION-REVISION.rockspec`.
    pub fn parse(file: &str) -> Option<Self> {
        let (stem, arch) = match file.strip_suffix(".rockspec") {
            Some(stem) => (stem, "rockspec"),
            None => file.strip_suffix(".rock")?.rsplit_once('.')?,
        };
        // The name may contain dashes, so cut revision and version from the right.
        let (name_and_version, _revision) = stem.rsplit_once('-')?;
        let (name, _version) = name_and_version.rsplit_once('-')?;
        let version_and_revision = &stem[name.len() + 1..];
        let version = RockVersion::parse(version_and_revision)
            .filter(|version| version.revision().is_some())?;
        (is_name(name) && is_name(arch)).then(|| Self {
            name: name.into(),
            version,
            arch: arch.into(),
        })
    }

    /// The files that a server may have of a version that its manifest does not list.
    pub fn possible_files(name: &str, version: &RockVersion) -> [Self; 3] {
        PORTABLE_ARCHS.map(|arch| Self {
            name: name.into(),
            version: version.clone(),
            arch: arch.into(),
        })
    }

    pub fn is_rockspec(&self) -> bool {
        self.arch == "rockspec"
    }

    /// Whether its modules are ready, and need no build.
    pub fn is_built(&self) -> bool {
        !matches!(self.arch.as_str(), "src" | "rockspec")
    }
}

impl fmt::Display for RockFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            name,
            version,
            arch,
        } = self;
        if self.is_rockspec() {
            write!(f, "{name}-{version}.rockspec")
        } else {
            write!(f, "{name}-{version}.{arch}.rock")
        }
    }
}

/// Name → version → architectures.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerManifest(BTreeMap<String, BTreeMap<String, BTreeSet<String>>>);

impl ServerManifest {
    /// Reads a manifest in Lua, zipped or not, or in JSON. It runs no Lua.
    ///
    /// # Errors
    /// Why the bytes are no manifest.
    pub fn parse(bytes: &[u8]) -> Result<Self, String> {
        // The signature of a zip file.
        if bytes.starts_with(b"PK\x03\x04") {
            return Self::from_lua(&unzip(bytes)?);
        }
        let text = decode_lossy(bytes);
        if text.trim_start().starts_with('{') {
            Self::from_json(&text)
        } else {
            Self::from_lua(text.as_bytes())
        }
    }

    fn from_lua(bytes: &[u8]) -> Result<Self, String> {
        let mut manifest = Self::default();
        let globals = visit_strings(bytes, |keys, arch| {
            // `keys` is the path through the nested tables to one string, which is an architecture
            // if the path has this form.
            if let ["repository", name, version, _index, "arch"] = keys {
                manifest.insert(name, version, arch);
            }
        });
        let globals = globals.map_err(|line| format!("line {line} is not part of a manifest"))?;
        if globals.iter().any(|name| name == "repository") {
            Ok(manifest)
        } else {
            Err("it has no repository".into())
        }
    }

    fn from_json(text: &str) -> Result<Self, String> {
        let json: Value = serde_json::from_str(text).map_err(|e| e.to_string())?;
        // Lua's encoders write an empty table as an array.
        let is_table =
            |value: &&Value| value.is_object() || value.as_array().is_some_and(Vec::is_empty);
        let repository = json
            .get("repository")
            .filter(is_table)
            .ok_or("it has no repository")?;

        let mut manifest = Self::default();
        for (name, versions) in repository.as_object().into_iter().flatten() {
            for (version, files) in versions.as_object().into_iter().flatten() {
                let archs = files
                    .as_array()
                    .into_iter()
                    .flatten()
                    .filter_map(|file| file["arch"].as_str());
                for arch in archs {
                    manifest.insert(name, version, arch);
                }
            }
        }
        Ok(manifest)
    }

    /// Skips an entry with characters that are not safe in a path or in Lua's quotes.
    fn insert(&mut self, name: &str, version: &str, arch: &str) {
        if [name, version, arch].into_iter().all(is_name) {
            let versions = self.0.entry(name.to_ascii_lowercase()).or_default();
            versions
                .entry(version.into())
                .or_default()
                .insert(arch.into());
        }
    }

    pub fn add(&mut self, file: &RockFile) {
        self.insert(&file.name, file.version.as_str(), &file.arch);
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// The files of a rock: the newest version first, and of each version the most convenient file
    /// first. Files for other systems than Linux are left out.
    pub fn files(&self, name: &str) -> Vec<RockFile> {
        let mut files = Vec::new();
        for (version, archs) in self.0.get(name).into_iter().flatten() {
            let Some(version) = RockVersion::parse(version) else {
                continue;
            };
            let portable = PORTABLE_ARCHS
                .into_iter()
                .filter(|arch| archs.contains(*arch));
            let native = archs
                .iter()
                .map(String::as_str)
                .filter(|arch| arch.starts_with("linux-"));
            let file = |arch: &str| RockFile {
                name: name.into(),
                version: version.clone(),
                arch: arch.into(),
            };
            files.extend(portable.chain(native).map(file));
        }
        // The sort is stable, so the files of one version keep their order.
        files.sort_by(|a, b| b.version.cmp(&a.version));
        files
    }

    /// Names that the user may have meant, the most likely first.
    pub fn suggest_names<'a>(names: impl Iterator<Item = &'a str>, wanted: &str) -> Vec<&'a str> {
        let wanted = strip_kong_prefix(wanted);
        let mut ranking = BTreeSet::new();
        for name in names {
            if let Some(typos) = count_typos(strip_kong_prefix(name), wanted) {
                ranking.insert((typos, RockKind::of(name), name));
            }
        }
        ranking
            .into_iter()
            .take(MAX_SUGGESTIONS)
            .map(|(.., name)| name)
            .collect()
    }

    /// The manifest in the format that its file name, one of [`MANIFESTS`], calls for.
    ///
    /// # Errors
    /// None in practice: it writes to memory.
    pub fn write(&self, file: &str) -> std::io::Result<Vec<u8>> {
        if file.ends_with(".json") {
            return Ok(self.to_json().to_string().into_bytes());
        }
        let Some(inner) = file.strip_suffix(".zip") else {
            return Ok(self.to_lua().into_bytes());
        };
        rock::zip(
            [(inner, self.to_lua().as_bytes())].into_iter(),
            Default::default(),
        )
    }

    fn to_lua(&self) -> String {
        let mut lua = String::from("commands = {}\nmodules = {}\nrepository = {\n");
        for (name, versions) in &self.0 {
            let _infallible = writeln!(lua, "   [\"{name}\"] = {{");
            for (version, archs) in versions {
                let files: Vec<String> = archs
                    .iter()
                    .map(|arch| format!("{{ arch = \"{arch}\" }}"))
                    .collect();
                let _infallible =
                    writeln!(lua, "      [\"{version}\"] = {{ {} }},", files.join(", "));
            }
            lua.push_str("   },\n");
        }
        lua + "}\n"
    }

    fn to_json(&self) -> Value {
        let mut repository = Map::new();
        for (name, versions) in &self.0 {
            let mut files_by_version = Map::new();
            for (version, archs) in versions {
                let files: Value = archs.iter().map(|arch| json!({"arch": arch})).collect();
                files_by_version.insert(version.clone(), files);
            }
            repository.insert(name.clone(), Value::Object(files_by_version));
        }
        json!({"commands": {}, "modules": {}, "repository": repository})
    }
}

/// Among equally similar names, plugins are suggested first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum RockKind {
    Plugin,
    Other,
}

impl RockKind {
    fn of(name: &str) -> Self {
        if name.starts_with("kong-plugin-") {
            Self::Plugin
        } else {
            Self::Other
        }
    }
}

/// The edit distance of the names, or `None` if they differ too much for a suggestion.
fn count_typos(name: &str, wanted: &str) -> Option<usize> {
    // Allow one typo for every four letters.
    let max_typos = (wanted.len() / 4).clamp(1, 3);
    if name.len().abs_diff(wanted.len()) > max_typos {
        return None;
    }
    let typos = strsim::damerau_levenshtein(name, wanted);
    (typos <= max_typos).then_some(typos)
}

fn unzip(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let mut archive = zip::ZipArchive::new(Cursor::new(bytes)).map_err(|e| e.to_string())?;
    let mut text = Vec::new();
    let first = archive.by_index(0).map_err(|e| e.to_string())?;
    first
        .take(MAX_MANIFEST + 1)
        .read_to_end(&mut text)
        .map_err(|e| e.to_string())?;
    if text.len() as u64 > MAX_MANIFEST {
        return Err(format!("it unpacks to more than {MAX_MANIFEST} bytes"));
    }
    Ok(text)
}
