//! Certificates of the listeners. Kong generates default ones, and moves those that are given as
//! content into files.

use std::fs;
use std::io;
use std::path::Path;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use kctl_net::tls::write_private;

use super::{EffectiveConf, grammar};

/// The paths of a server's certificates, and those of their keys in the same order.
struct CertificateFiles {
    certs: Vec<String>,
    keys: Vec<String>,
}

impl EffectiveConf {
    /// The settings for the certificates and the keys of `proxy`, `admin` or `status`.
    pub fn certificate_settings(server: &str) -> [String; 2] {
        // Kong's settings for the proxy have no prefix: `ssl_cert`, but `admin_ssl_cert`.
        let family = if server == "proxy" {
            String::new()
        } else {
            format!("{server}_")
        };
        [format!("{family}ssl_cert"), format!("{family}ssl_cert_key")]
    }

    /// Writes certificates into the prefix, and returns the configuration with their paths.
    pub fn with_certificate_files(&self) -> io::Result<Self> {
        let mut conf = self.clone();
        for server in ["proxy", "admin", "status"] {
            if self.text(&format!("{server}_ssl_enabled")) != "true" {
                continue;
            }

            let [cert_setting, key_setting] = Self::certificate_settings(server);
            let CertificateFiles { certs, keys } = if self.text(&cert_setting).is_empty() {
                self.generate_defaults(&cert_setting, &key_setting)?
            } else {
                CertificateFiles {
                    certs: self.store_as_files(&cert_setting, server, "crt")?,
                    keys: self.store_as_files(&key_setting, server, "key")?,
                }
            };
            conf.values.insert(cert_setting, certs.join(","));
            conf.values.insert(key_setting, keys.join(","));
        }
        Ok(conf)
    }

    /// Creates the two default certificates unless they exist. Kong's first has an RSA key; here
    /// both use ECDSA.
    fn generate_defaults(
        &self,
        cert_setting: &str,
        key_setting: &str,
    ) -> io::Result<CertificateFiles> {
        let mut cert_paths = Vec::new();
        let mut key_paths = Vec::new();
        for suffix in ["default", "default_ecdsa"] {
            // Settings such as `ssl_cert_default` always hold a path below the prefix.
            let cert_path = self.text(&format!("{cert_setting}_{suffix}"));
            let key_path = self.text(&format!("{key_setting}_{suffix}"));
            if !Path::new(cert_path).exists() {
                let pair = rcgen::generate_simple_self_signed([]).map_err(io::Error::other)?;
                write_private(
                    Path::new(key_path),
                    pair.signing_key.serialize_pem().as_bytes(),
                )?;
                fs::write(cert_path, pair.cert.pem())?;
            }
            cert_paths.push(cert_path.to_owned());
            key_paths.push(key_path.to_owned());
        }
        Ok(CertificateFiles {
            certs: cert_paths,
            keys: key_paths,
        })
    }

    /// Returns a path for each item of a setting. An item is a path already, or PEM (possibly in
    /// base64), which is written to a file in the prefix.
    fn store_as_files(
        &self,
        setting: &str,
        server: &str,
        extension: &str,
    ) -> io::Result<Vec<String>> {
        let mut paths = Vec::new();
        for (number, item) in (1..).zip(grammar::items(self.text(setting))) {
            if Path::new(&item).exists() {
                paths.push(std::path::absolute(item)?.display().to_string());
                continue;
            }

            let content = BASE64_STANDARD
                .decode(&item)
                .unwrap_or_else(|_| item.into_bytes());
            if !content.starts_with(b"-----BEGIN") {
                return Err(io::Error::other(format!(
                    "{setting}: neither a file nor PEM"
                )));
            }
            let path = self
                .prefix()
                .join(format!("ssl/{server}-{number}.{extension}"));
            write_private(&path, &content)?;
            paths.push(path.display().to_string());
        }
        Ok(paths)
    }
}
