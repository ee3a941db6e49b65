//! Certificates for the servers on loopback that are not members of kctl.

use std::path::{Path, PathBuf};
use std::time::Duration;

use kctl_net::tls::{Authority, Material, new_key};
use kctl_protocol::certificate::CertificateSubject;

const VALIDITY: Duration = Duration::from_hours(24);

/// Issues a certificate like those of members and agents. `subject` is `member/ID` or `node/ID`.
pub fn issue(authority: &Authority, subject: &str) -> Material {
    let subject: CertificateSubject = subject.parse().unwrap();
    let (key, request) = new_key().unwrap();
    let chain = authority
        .issue(&subject.into(), &request, &["127.0.0.1".into()], VALIDITY)
        .unwrap();
    Material {
        chain,
        key,
        trusted: authority.certificate.clone(),
        ..Material::default()
    }
}

/// Writes the certificate, its key and the authority into `dir`, and returns their paths in this
/// order.
pub fn write(material: &Material, dir: &Path) -> [PathBuf; 3] {
    let files = [
        ("cert.pem", &material.chain),
        ("key.pem", &material.key),
        ("ca.pem", &material.trusted),
    ];
    files.map(|(name, text)| {
        let path = dir.join(name);
        kctl_net::tls::write_private(&path, text.as_bytes()).unwrap();
        path
    })
}
