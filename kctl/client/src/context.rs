//! Reads and edits the user's configuration file and the contexts in it.
//!
//! A context is one control plane: its members' URLs, its certificate authorities and the user's
//! token.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use kctl_net::endpoint;
use kctl_net::tls::{Keys, Material, Token, write_private};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use serde::Deserialize;
use toml_edit::{DocumentMut, Item, Table, value};

#[derive(Debug, Default, Deserialize)]
pub struct ConfigFile {
    pub current: Option<String>,
    #[serde(default)]
    pub contexts: BTreeMap<String, ClusterContext>,
    #[serde(default)]
    pub rocks: RocksConfig,
}

/// The table `[rocks]`; [`kctl_source::RocksSettings`] explains its keys.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RocksConfig {
    pub servers: Vec<String>,
    pub credentials: BTreeMap<String, PathBuf>,
}

#[derive(Clone, Debug, Default, Deserialize)]
pub struct ClusterContext {
    #[serde(default)]
    pub endpoints: Vec<String>,
    #[serde(default)]
    pub insecure: bool,
    /// The authorities of the members' certificates, as PEM or the path of a file with them.
    pub ca: Option<String>,
    pub token: Option<String>,
}

impl ClusterContext {
    /// The stored token, unless it is missing or malformed.
    fn parse_token(&self) -> Option<Token> {
        self.token.as_deref()?.parse().ok()
    }

    /// Whether this context is for the cluster at `url` that issued `token`. The URL alone does not
    /// tell, because a forwarded port may lead to another cluster each time. So the tokens must
    /// also name the same certificate authority, by its fingerprint.
    pub fn is_cluster_of(&self, url: &str, token: &Token) -> bool {
        let has_url = self.endpoints.iter().any(|endpoint| endpoint == url);
        if !has_url {
            return false;
        }
        match self.parse_token() {
            Some(stored) => stored.pin() == token.pin(),
            // There is no fingerprint to compare, so the URL decides.
            None => true,
        }
    }

    /// The TLS settings for connections to the members. A token has the fingerprint of its
    /// cluster's authority, so `ca` may be missing.
    ///
    /// # Errors
    /// `CERTIFICATE_INVALID`.
    pub fn keys(&self) -> Result<Keys, Fault> {
        let trusted = match self.ca.as_deref() {
            None => String::new(),
            Some(pem) if pem.trim_start().starts_with("-----BEGIN") => pem.to_owned(),
            Some(path) => kctl_net::file::read_settings(path).map_err(|e| {
                Fault::new(
                    Code::CERTIFICATE_INVALID,
                    format!("cannot read {path}: {e}"),
                )
                .hint("correct `ca`")
            })?,
        };
        let pin = self.parse_token().and_then(|token| token.pin());
        let pins = pin.into_iter().collect();
        // If any endpoint has https://, always use TLS. A leader may still be named with http:// if
        // its cluster was encrypted after it was created.
        let always_use_tls = self.endpoints.iter().any(|url| endpoint::is_encrypted(url));
        Keys::new(Material {
            trusted,
            pins,
            always: always_use_tls,
            ..Material::default()
        })
    }
}

fn config_path() -> Option<PathBuf> {
    if let Some(path) = std::env::var_os("KCTL_CONFIG") {
        return Some(path.into());
    }
    // Without HOME, as under cloud-init, this asks the user database.
    Some(std::env::home_dir()?.join(".config/kctl/config.toml"))
}

/// Reads the table `[rocks]`. A file without the word "rocks" is not parsed, so that its errors do
/// not stop packing and linting, which need nothing else from it.
///
/// # Errors
/// `CONFIG_INVALID`.
pub fn load_rocks_config() -> Result<kctl_source::RocksSettings, Fault> {
    // Without a home directory, the empty path reads like a missing file.
    let path = config_path().unwrap_or_default();
    let text = read_text(&path);
    let has_rocks = text.as_ref().is_ok_and(|text| text.contains("rocks"));
    let RocksConfig {
        servers,
        credentials,
    } = if has_rocks {
        load_file()?.rocks
    } else {
        RocksConfig::default()
    };
    let directory = path.parent().map(Path::to_owned).unwrap_or_default();
    Ok(kctl_source::RocksSettings {
        servers,
        credentials,
        directory,
        // A file that cannot be read may name servers. Pass its error on, for a command that
        // turns out to need them.
        unreadable: if path.is_file() { text.err() } else { None },
    })
}

pub fn invalid_config(path: &Path, why: impl std::fmt::Display) -> Fault {
    Fault::at_path(Code::CONFIG_INVALID, path, why).hint("correct the file, or check KCTL_CONFIG")
}

/// The text of the configuration file; empty if there is no file yet.
fn read_text(path: &Path) -> Result<String, Fault> {
    match kctl_net::file::read_settings(path) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(String::new()),
        read => read.map_err(|e| invalid_config(path, format!("cannot read it: {e}"))),
    }
}

/// # Errors
/// `CONFIG_INVALID`.
pub fn load_file() -> Result<ConfigFile, Fault> {
    let Some(path) = config_path() else {
        return Ok(ConfigFile::default());
    };
    toml::from_str(&read_text(&path)?).map_err(|e| invalid_config(&path, e.message()))
}

/// Changes the configuration file, and keeps everything else in it, comments included. Only its
/// owner can read it afterwards.
///
/// # Errors
/// `CONFIG_INVALID`.
pub fn edit(change: impl FnOnce(&mut DocumentMut)) -> Result<PathBuf, Fault> {
    let path = config_path().ok_or_else(|| {
        Fault::new(
            Code::CONFIG_INVALID,
            "there is no home directory for the configuration file",
        )
        .hint("set KCTL_CONFIG")
    })?;
    let mut document: DocumentMut = read_text(&path)?
        .parse()
        .map_err(|e: toml_edit::TomlError| invalid_config(&path, e.message()))?;
    change(&mut document);
    write_private(&path, document.to_string().as_bytes()).map_err(|e| invalid_config(&path, e))?;
    Ok(path)
}

/// The table of a context, created if it is missing.
pub fn context_table<'a>(document: &'a mut DocumentMut, name: &str) -> &'a mut Item {
    let contexts = document.entry("contexts").or_insert_with(|| {
        let mut table = Table::new();
        table.set_implicit(true);
        Item::Table(table)
    });
    let context = &mut contexts[name];
    if context.is_none() {
        *context = Item::Table(Table::new());
    }
    context
}

/// Stores a context and makes it the current one.
///
/// # Errors
/// `CONFIG_INVALID`.
pub fn store(name: &str, context: &ClusterContext) -> Result<PathBuf, Fault> {
    edit(|document| write_context(document, name, context))
}

fn write_context(document: &mut DocumentMut, name: &str, context: &ClusterContext) {
    document["current"] = value(name);
    let table = context_table(document, name);
    table["endpoints"] = value(context.endpoints.iter().collect::<toml_edit::Array>());
    for (key, text) in [("ca", &context.ca), ("token", &context.token)] {
        match text {
            Some(text) => table[key] = value(text),
            None => {
                if let Some(table) = table.as_table_like_mut() {
                    table.remove(key);
                }
            }
        }
    }
    if context.insecure {
        table["insecure"] = value(true);
    } else if let Some(table) = table.as_table_like_mut() {
        table.remove("insecure");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storing_a_secure_context_clears_insecure() {
        let mut document: DocumentMut = "[contexts.a]\ninsecure = true\n".parse().unwrap();
        write_context(&mut document, "a", &ClusterContext::default());
        assert!(!document.to_string().contains("insecure"));
    }
}
