//! Certificates of the listeners. Kong generates default ones, and moves those that are given as content into files.

use std::fs;
use std::io;
use std::path::Path;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use kctl_net::tls::write_private;

use super::{Conf, grammar};

impl Conf {
    /// The settings for the certificates and the keys of `proxy`, `admin` or `status`.
    pub fn certificate_settings(server: &str) -> [String; 2] {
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

            let [cert, key] = Self::certificate_settings(server);
            let (certs, keys) = if self.text(&cert).is_empty() {
                self.generate(&cert, &key)?
            } else {
                (
                    self.store(&cert, server, "crt")?,
                    self.store(&key, server, "key")?,
                )
            };
            conf.values
                .extend([(cert, certs.join(",")), (key, keys.join(","))]);
        }
        Ok(conf)
    }

    /// Creates the two default certificates unless they exist. Kong's first has an RSA key; here both use ECDSA.
    fn generate(&self, cert: &str, key: &str) -> io::Result<(Vec<String>, Vec<String>)> {
        let pair = |suffix: &str| {
            let [cert, key] =
                [cert, key].map(|setting| self.text(&format!("{setting}_{suffix}")).to_owned());
            if !Path::new(&cert).exists() {
                let made = rcgen::generate_simple_self_signed([]).map_err(io::Error::other)?;
                write_private(Path::new(&key), made.signing_key.serialize_pem().as_bytes())?;
                fs::write(&cert, made.cert.pem())?;
            }
            Ok((cert, key))
        };
        ["default", "default_ecdsa"].into_iter().map(pair).collect()
    }

    /// The files for the items of a setting: paths, PEM, or PEM in base64.
    fn store(&self, setting: &str, server: &str, extension: &str) -> io::Result<Vec<String>> {
        let file = |(item, number): (String, u32)| {
            if Path::new(&item).exists() {
                return Ok(std::path::absolute(item)?.display().to_string());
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
            Ok(path.display().to_string())
        };
        grammar::items(self.text(setting))
            .into_iter()
            .zip(1..)
            .map(file)
            .collect()
    }
}
