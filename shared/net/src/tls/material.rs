//! The certificates and the key of one process as PEM text, and the file that stores them.

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::net::IpAddr;
use std::path::Path;

use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use serde::{Deserialize, Serialize};
use x509_parser::extensions::GeneralName;

use super::{invalid, parse, parse_pem, read, write_private};

/// Everything that a process needs to build its [`super::Keys`].
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Material {
    /// This process's certificate and those up to the root. Empty for people, who show a token.
    pub chain: String,
    pub key: String,
    /// Authorities that issue the certificates of others.
    pub trusted: String,
    /// Members speak TLS even if their addresses start with `http://`: the cluster was encrypted
    /// after it was created.
    pub always: bool,
    /// gRPC URLs of the members that a join token named.
    pub members: Vec<String>,
    /// Fingerprints of more trusted authorities, whose certificates are not known yet.
    #[serde(skip)]
    pub pins: Vec<Digest>,
}

/// Hides the key.
impl fmt::Debug for Material {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Material")
    }
}

impl Material {
    /// Reads what [`Self::save`] wrote; `None` if there is no such file.
    ///
    /// # Errors
    /// `CERTIFICATE_INVALID`.
    pub fn load(path: &Path) -> Result<Option<Self>, Fault> {
        let unreadable =
            |e: &dyn fmt::Display| invalid(format!("cannot read {}: {e}", path.display()));
        match std::fs::read(path) {
            Ok(bytes) => serde_json::from_slice(&bytes)
                .map(Some)
                .map_err(|e| unreadable(&e)),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(unreadable(&e)),
        }
    }

    /// Reads what an operator provides, all PEM: this process's certificate with those up to the
    /// root, its key, and the trusted authorities.
    ///
    /// # Errors
    /// `CERTIFICATE_INVALID`.
    pub fn from_files(
        chain: Option<&Path>,
        key: Option<&Path>,
        trusted: Option<&Path>,
    ) -> Result<Self, Fault> {
        let text = |path: Option<&Path>| path.map(read).transpose().map(Option::unwrap_or_default);
        Ok(Self {
            chain: text(chain)?,
            key: text(key)?,
            trusted: text(trusted)?,
            ..Self::default()
        })
    }

    /// The names and addresses in this process's certificate, in lower case.
    pub fn hosts(&self) -> BTreeSet<String> {
        let chain = parse_pem(&self.chain).unwrap_or_default();
        let Some(Ok(leaf)) = chain.first().map(parse) else {
            return BTreeSet::new();
        };
        let names = leaf.subject_alternative_name().ok().flatten();
        names
            .iter()
            .flat_map(|names| &names.value.general_names)
            .filter_map(format_host)
            .collect()
    }

    /// Writes a file that only its owner can read. It has the key and the certificate, so that they
    /// always fit together.
    ///
    /// # Errors
    /// `CERTIFICATE_INVALID`.
    pub fn save(&self, path: &Path) -> Result<(), Fault> {
        let text = serde_json::to_vec(self).unwrap_or_default();
        write_private(path, &text)
            .map_err(|e| invalid(format!("cannot write {}: {e}", path.display())))
    }
}

fn format_host(name: &GeneralName<'_>) -> Option<String> {
    match *name {
        GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
        GeneralName::IPAddress(bytes) => {
            let address = match <[u8; 4]>::try_from(bytes) {
                Ok(v4) => IpAddr::from(v4),
                Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
            };
            Some(address.to_string())
        }
        _ => None,
    }
}
