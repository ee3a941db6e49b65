//! The cluster's certificate authority, which issues the certificates of members and agents.

use std::fmt;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType,
};
use serde::{Deserialize, Serialize};

use super::subject::{Holder, Subject};
use crate::digest::Digest;
use crate::fault::Fault;

/// How long the certificate of a member or an agent is valid. It is renewed after half of that time, so a machine may be off
/// for some days.
pub const LIFETIME: Duration = Duration::from_secs(7 * 86_400);
/// How long an authority is valid.
const AUTHORITY_LIFETIME: Duration = Duration::from_secs(10 * 365 * 86_400);
/// Certificates are valid from this long ago on, because clocks differ.
const SKEW: Duration = Duration::from_secs(3_600);
/// Most former authorities whose clients still accept the present one. Verifiers limit the length of a chain.
const PREDECESSORS: usize = 4;
/// A name that is in the certificate of every member, and in no other one. So a client knows a member even if it reaches it under
/// an address that the member does not know.
pub const MEMBER: &str = "member.kctl.internal";

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authority {
    /// PEM.
    pub certificate: String,
    /// PEM: this authority certified by the one before, that one's `cross`, and that one's certificate. With them, clients accept this
    /// authority if they know a former one, or only its hash. Empty for the first.
    pub cross: String,
    /// PEM.
    pub key: String,
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Authority")
    }
}

fn failed(error: impl fmt::Display) -> Fault {
    Fault::new("CERTIFICATE_INVALID", error.to_string())
        .hint("certificates and keys must be PEM files that fit together")
}

fn params(name: String, valid: Duration) -> CertificateParams {
    let now = SystemTime::now();
    let mut params = CertificateParams::default();
    params.not_before = (now - SKEW).into();
    params.not_after = (now + valid).into();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.use_authority_key_identifier_extension = true;
    params
}

impl Authority {
    /// Creates an authority. `before`: the one that it replaces.
    ///
    /// # Errors
    /// `CERTIFICATE_INVALID`.
    pub fn new(before: Option<&Self>) -> Result<Self, Fault> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
        // Authorities must not share a name. The hash of the key is as unique as the key.
        let unique = Digest::of(key.public_key_raw());
        let mut params = params(format!("kctl cluster {}", &hex::encode(unique.0)[..8]), AUTHORITY_LIFETIME);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key).map_err(failed)?.pem();
        let cross = match before {
            Some(before) => {
                params.signed_by(&key, &before.issuer()?).map_err(failed)?.pem() + &before.lineage()
            }
            None => String::new(),
        };
        Ok(Self { certificate, cross, key: key.serialize_pem() })
    }

    /// PEM: what a successor shows of this authority and its predecessors.
    fn lineage(&self) -> String {
        let mut blocks: Vec<&str> = self.cross.split_inclusive("-----END CERTIFICATE-----\n").collect();
        if blocks.len() >= 2 * PREDECESSORS {
            // The two certificates that lead to the oldest authority are in the middle.
            blocks.drain(PREDECESSORS - 1..=blocks.len() - PREDECESSORS);
        }
        format!("{}{}\n", blocks.concat(), self.certificate.replace('\r', "").trim())
    }

    fn issuer(&self) -> Result<Issuer<'static, KeyPair>, Fault> {
        let key = KeyPair::from_pem(&self.key).map_err(failed)?;
        Issuer::from_ca_cert_pem(&self.certificate, key).map_err(failed)
    }

    /// Checks that the key belongs to the certificate.
    ///
    /// # Errors
    /// `CERTIFICATE_INVALID`.
    pub fn check(&self) -> Result<(), Fault> {
        let key = KeyPair::from_pem(&self.key).map_err(failed)?;
        let (_, pem) = x509_parser::pem::parse_x509_pem(self.certificate.as_bytes()).map_err(failed)?;
        let certificate = pem.parse_x509().map_err(failed)?;
        if certificate.public_key().subject_public_key.data != key.public_key_raw() {
            return Err(failed("the key does not belong to the certificate"));
        }
        if !certificate.is_ca() {
            return Err(failed("the certificate is not one of a certificate authority"));
        }
        Ok(())
    }

    /// Issues a certificate for the key of `request`, and returns it as PEM with the certificates up to the root. `hosts`: names and
    /// IP addresses of a member.
    ///
    /// # Errors
    /// `CERTIFICATE_INVALID`.
    pub fn issue(
        &self,
        Holder { subject, installation }: &Holder,
        request: &[u8],
        hosts: &[String],
        valid: Duration,
    ) -> Result<String, Fault> {
        let request = CertificateSigningRequestParams::from_der(&request.into()).map_err(failed)?;
        let mut params = params(subject.to_string(), valid);
        if let Some(installation) = installation {
            params.distinguished_name.push(DnType::OrganizationalUnitName, installation.hex());
        }
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if let Subject::Member(_) = subject {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
            for host in hosts.iter().map(String::as_str).chain([MEMBER]) {
                params.subject_alt_names.push(match host.parse() {
                    Ok(address) => SanType::IpAddress(address),
                    Err(_) => SanType::DnsName(host.try_into().map_err(failed)?),
                });
            }
        }
        let certificate = params.signed_by(&request.public_key, &self.issuer()?).map_err(failed)?;
        Ok(certificate.pem() + &self.cross + &self.certificate)
    }
}

/// A new key, as PEM, and the request for its certificate. The key stays on this machine.
///
/// # Errors
/// `CERTIFICATE_INVALID`.
pub fn new_key() -> Result<(String, Vec<u8>), Fault> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
    let request = CertificateParams::default().serialize_request(&key).map_err(failed)?;
    Ok((key.serialize_pem(), request.der().to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::{Inside, Keys, Material, fingerprint};

    async fn accepts(client: Material, member: &Keys) -> bool {
        let (client, (near, far)) = (Keys::new(client).unwrap(), tokio::io::duplex(1 << 16));
        let connecting = client.connect("localhost", Box::new(near), Inside::Grpc);
        tokio::join!(connecting, member.accept(Box::new(far), Inside::Grpc)).0.is_ok()
    }

    #[tokio::test]
    async fn clients_of_the_last_authorities_accept_the_newest_by_certificate_and_by_pin() {
        let mut line = vec![Authority::new(None).unwrap()];
        for _ in 0..PREDECESSORS + 2 {
            line.insert(0, Authority::new(line.first()).unwrap());
            let (key, request) = new_key().unwrap();
            let chain = line[0].issue(&Subject::Member(1).into(), &request, &[], LIFETIME).unwrap();
            let member = Keys::new(Material { chain, key, ..Material::default() }).unwrap();
            for (age, Authority { certificate, .. }) in line.iter().enumerate() {
                let trusting = Material { trusted: certificate.clone(), ..Material::default() };
                let pinning =
                    Material { pins: vec![fingerprint(certificate).unwrap()], ..Material::default() };
                for client in [trusting, pinning] {
                    assert_eq!(
                        accepts(client, &member).await,
                        age <= PREDECESSORS,
                        "{age} of {}",
                        line.len()
                    );
                }
            }
        }
    }
}
