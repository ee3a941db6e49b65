//! Credentials for Kong's APIs. Their files are read for each request, because they may be replaced
//! at any time.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::path::PathBuf;

use kctl_host::guarded;
use kctl_net::file;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use reqwest::StatusCode;
use reqwest::header::HeaderValue;

use super::listen::ClientCertificate;

#[derive(Clone, Debug, Default)]
pub struct AdminCredentials {
    /// File with the token that Kong Enterprise requires when it uses roles (RBAC).
    pub token_file: Option<PathBuf>,
    pub certificate: Option<ClientCertificate>,
}

impl AdminCredentials {
    pub fn new(
        token_file: Option<PathBuf>,
        cert_file: Option<PathBuf>,
        key_file: Option<PathBuf>,
    ) -> Self {
        let certificate = cert_file
            .zip(key_file)
            .map(|(cert_file, key_file)| ClientCertificate {
                cert_file,
                key_file,
            });
        Self {
            token_file,
            certificate,
        }
    }

    pub(super) fn token(&self) -> Result<Option<HeaderValue>, Failure> {
        let Some(path) = &self.token_file else {
            return Ok(None);
        };
        let unusable =
            |why: &dyn std::fmt::Display| Failure::at_path(Code::ADMIN_TOKEN_UNREADABLE, path, why);

        let text = guarded::open(path)
            .and_then(|opened| file::read_open(&opened, file::MAX_SETTINGS_BYTES))
            .and_then(file::decode)
            .map_err(|e| unusable(&e))?;
        let mut value = HeaderValue::from_bytes(text.trim().as_bytes())
            .map_err(|_| unusable(&"not a valid token"))?;
        value.set_sensitive(true);
        Ok(Some(value))
    }

    /// Recognizes the page with which nginx at `url` rejects a client. It completes the handshake
    /// and answers 400, as Kong does to an invalid entity.
    pub(super) fn find_certificate_rejection(
        &self,
        url: &str,
        status: StatusCode,
        body: &[u8],
    ) -> Option<Failure> {
        let is_page = status == StatusCode::BAD_REQUEST && body.starts_with(b"<html>");
        if !is_page || !String::from_utf8_lossy(body).contains("SSL certificate") {
            return None;
        }

        let message = match &self.certificate {
            Some(certificate) => format!(
                "{url} rejects the client certificate {}",
                certificate.cert_file.display()
            ),
            None => format!(
                "{url} requires a client certificate; \
                 the agent takes it from kong.admin_cert_file and kong.admin_key_file"
            ),
        };
        Some(Failure::new(Code::ADMIN_API_REFUSED, message))
    }
}
