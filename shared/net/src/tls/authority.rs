//! The cluster's certificate authority, which issues the certificates of members and agents.

use std::fmt;
use std::time::{Duration, SystemTime};

use kctl_shared::certificate::{Holder, Subject, Validity};
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::time::Timestamp;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
    PublicKeyData, SanType,
};
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};

use super::signer::Signer;
use super::{certificates, invalid, parse, validity, verify};

/// How long the certificate of a member or an agent is valid. It is renewed after half of that time.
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
    /// `CERTIFICATE_INVALID`, also if `before` may not certify another authority.
    pub fn new(before: Option<&Self>) -> Result<Self, Fault> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(invalid)?;
        // Authorities must not share a name. The hash of the key is as unique as the key.
        let unique = Digest::of(key.public_key_raw());
        let mut params = params(
            format!("kctl cluster {}", &hex::encode(unique.0)[..8]),
            AUTHORITY_LIFETIME,
        );
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key).map_err(invalid)?.pem();
        let cross = match before {
            Some(before) => {
                before.check_can_vouch()?;
                before.signer()?.certify(params, &key)? + &before.lineage()
            }
            None => String::new(),
        };
        Ok(Self {
            certificate,
            cross,
            key: key.serialize_pem(),
        })
    }

    /// PEM: what a successor shows of this authority and its predecessors.
    fn lineage(&self) -> String {
        let mut blocks: Vec<&str> = self
            .cross
            .split_inclusive("-----END CERTIFICATE-----\n")
            .collect();
        if blocks.len() >= 2 * PREDECESSORS {
            // The two certificates that lead to the oldest authority are in the middle.
            blocks.drain(PREDECESSORS - 1..=blocks.len() - PREDECESSORS);
        }
        format!(
            "{}{}\n",
            blocks.concat(),
            self.certificate.replace('\r', "").trim()
        )
    }

    /// An operator's authority, if a cluster can work with it. `certificate`: its own, followed by those up to the root.
    ///
    /// # Errors
    /// `CERTIFICATE_INVALID`, with the reason.
    pub fn given(certificate: &str, key: String) -> Result<Self, Fault> {
        let certificate = format!("{}\n", certificate.replace('\r', "").trim());
        let authority = Self {
            certificate,
            cross: String::new(),
            key,
        };
        for certificate in certificates(&authority.certificate)? {
            check_usable(&certificate)?;
        }

        // The trial finds everything else, such as constraints on names that no client understands.
        let trial = authority.trial(&[])?;
        for anchor in certificates(&authority.certificate)? {
            verify::chain(&trial, anchor).map_err(|error| {
                invalid(format!("clients would reject the certificates of this authority: {error}"))
                    .hint("list its certificate first, then those up to the root; or use another authority")
            })?;
        }
        Ok(authority)
    }

    /// Checks that the clients of this authority accept `next` too. They may know only the last of its certificates.
    ///
    /// # Errors
    /// `CERTIFICATE_INVALID`.
    pub fn check_successor(&self, next: &Self) -> Result<(), Fault> {
        let root = certificates(&self.certificate)?
            .pop()
            .ok_or_else(no_certificate)?;
        verify::chain(&next.trial(&[])?, root).map_err(|_| {
            invalid("clients of the present authority would reject the new one: their files end with different roots")
                .hint("add the common root to the file; or lock out absent nodes and all logins with --force")
        })
    }

    /// Checks that this authority may certify the ones that the cluster creates.
    fn check_can_vouch(&self) -> Result<(), Fault> {
        for (below, certificate) in certificates(&self.certificate)?.iter().enumerate() {
            let certificate = parse(certificate)?;
            let length = certificate
                .basic_constraints()
                .ok()
                .flatten()
                .and_then(|c| c.value.path_len_constraint);
            let limit = match length {
                Some(length) if (length as usize) < below + PREDECESSORS => {
                    format!("a path length of {length}")
                }
                _ if certificate.name_constraints().is_ok_and(|c| c.is_some()) => {
                    "name constraints".into()
                }
                _ => continue,
            };
            let message = format!(
                "{} has {limit}, so clients would reject its successors",
                certificate.subject()
            );
            return Err(invalid(message).hint(
                "bring your next authority: kctl cluster ca rotate --ca-file FILE --ca-key-file FILE",
            ));
        }
        Ok(())
    }

    fn signer(&self) -> Result<Signer, Fault> {
        Signer::new(
            certificates(&self.certificate)?
                .first()
                .ok_or_else(no_certificate)?,
            &self.key,
        )
    }

    /// A member's certificate whose key is thrown away.
    fn trial(&self, hosts: &[&str]) -> Result<Vec<CertificateDer<'static>>, Fault> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(invalid)?;
        certificates(&self.certify(&Subject::Member(0).into(), &key, hosts, LIFETIME)?)
    }

    /// The hosts that the name constraints of this authority permit.
    fn permitted<'a>(&self, mut hosts: Vec<&'a str>) -> Result<Vec<&'a str>, Fault> {
        let mut anchors = certificates(&self.certificate)?;
        anchors.retain(|anchor| {
            parse(anchor).is_ok_and(|a| a.name_constraints().is_ok_and(|c| c.is_some()))
        });
        for anchor in anchors {
            let is_accepted = |trial: Vec<_>| verify::chain(&trial, anchor.clone()).is_ok();
            hosts.retain(|host| self.trial(&[host]).is_ok_and(is_accepted));
        }
        Ok(hosts)
    }

    /// Issues a certificate for the key of `request`, and returns it as PEM with the certificates up to the root. `hosts`: names and
    /// IP addresses of a member. It omits hosts that the name constraints forbid, because clients would reject the certificate.
    ///
    /// # Errors
    /// `CERTIFICATE_INVALID`.
    pub fn issue(
        &self,
        holder: &Holder,
        request: &[u8],
        hosts: &[String],
        valid: Duration,
    ) -> Result<String, Fault> {
        let request =
            CertificateSigningRequestParams::from_der(&request.into()).map_err(invalid)?;
        let hosts = match holder.subject {
            Subject::Member(_) => {
                self.permitted(hosts.iter().map(String::as_str).chain([MEMBER]).collect())?
            }
            Subject::Node(_) => Vec::new(),
        };
        self.certify(holder, &request.public_key, &hosts, valid)
    }

    fn certify(
        &self,
        Holder {
            subject,
            installation,
        }: &Holder,
        key: &impl PublicKeyData,
        hosts: &[&str],
        valid: Duration,
    ) -> Result<String, Fault> {
        let mut params = params(subject.to_string(), valid);
        if let Some(installation) = installation {
            params
                .distinguished_name
                .push(DnType::OrganizationalUnitName, installation.hex());
        }
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if let Subject::Member(_) = subject {
            params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        for &host in hosts {
            params.subject_alt_names.push(match host.parse() {
                Ok(address) => SanType::IpAddress(address),
                Err(_) => SanType::DnsName(host.try_into().map_err(invalid)?),
            });
        }

        Ok(self.signer()?.certify(params, key)? + &self.cross + &self.certificate)
    }
}

fn no_certificate() -> Fault {
    invalid("the authority's file has no certificate")
}

/// Checks what rustls does not check of a trusted authority, but browsers and OpenSSL do.
fn check_usable(certificate: &CertificateDer<'_>) -> Result<(), Fault> {
    let certificate = parse(certificate)?;
    let Validity { from, until } = validity::of(&certificate);
    let now = Timestamp::now();
    let usage = certificate.key_usage().ok().flatten();
    let purposes = certificate.extended_key_usage().ok().flatten();

    let why = if !certificate.is_ca() {
        "is not a certificate authority".to_owned()
    } else if !(from..until).contains(&now) {
        format!("is valid from {from} until {until}, but the clock here says {now}")
    } else if usage.is_some_and(|usage| !usage.value.key_cert_sign()) {
        "lacks the key usage keyCertSign".to_owned()
    } else if purposes.is_some_and(|p| !(p.value.server_auth && p.value.client_auth)) {
        "has an extended key usage without both serverAuth and clientAuth".to_owned()
    } else {
        return Ok(());
    };
    Err(invalid(format!("{} {why}", certificate.subject())).hint("use another authority"))
}

/// A new key, as PEM, and the request for its certificate. The key stays on this machine.
///
/// # Errors
/// `CERTIFICATE_INVALID`.
pub fn new_key() -> Result<(String, Vec<u8>), Fault> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(invalid)?;
    let request = CertificateParams::default()
        .serialize_request(&key)
        .map_err(invalid)?;
    Ok((key.serialize_pem(), request.der().to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::{Alpn, Keys, Material, fingerprint};

    async fn accepts(client: Material, member: &Keys) -> bool {
        let client = Keys::new(client).unwrap();
        let (near, far) = tokio::io::duplex(1 << 16);
        let connecting = client.connect("localhost", Box::new(near), Alpn::Grpc);
        tokio::join!(connecting, member.accept(Box::new(far), Alpn::Grpc))
            .0
            .is_ok()
    }

    #[tokio::test]
    async fn clients_of_the_last_authorities_accept_the_newest_by_certificate_and_by_pin() {
        let mut line = vec![Authority::new(None).unwrap()];
        for _ in 0..PREDECESSORS + 2 {
            line.insert(0, Authority::new(line.first()).unwrap());
            let (key, request) = new_key().unwrap();
            let chain = line[0]
                .issue(&Subject::Member(1).into(), &request, &[], LIFETIME)
                .unwrap();
            let member = Keys::new(Material {
                chain,
                key,
                ..Material::default()
            })
            .unwrap();
            for (age, Authority { certificate, .. }) in line.iter().enumerate() {
                let trusting = Material {
                    trusted: certificate.clone(),
                    ..Material::default()
                };
                let pinning = Material {
                    pins: vec![fingerprint(certificate).unwrap()],
                    ..Material::default()
                };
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
