//! The cluster's certificate authority, which issues the certificates of members and agents.
//!
//! A cluster creates its own authority, or uses one that the operator provides. At a rotation, the
//! former authority cross-signs the new one, so that clients which trust only a former authority
//! still accept new certificates.
//!
//! After two rotations, from authority A to B to C, a member presents this chain:
//!
//! ```text
//! member signed by C, C signed by B, B signed by A, A, B, C
//!                     |------ Authority::cross -------|
//! ```
//!
//! The cross-signatures lead a client back to the authority that it trusts, its trust anchor. The
//! self-signed A, B and C are for clients that know only their anchor's hash, from a token.

mod restrictions;

use std::fmt;
use std::time::{Duration, SystemTime};

use kctl_protocol::certificate::{CertificateHolder, CertificateSubject};
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
    PublicKeyData, SanType,
};
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};

use super::signer::Signer;
use super::{invalid, parse, parse_pem, verify};
use restrictions::{check_can_cross_sign, check_usable, has_name_constraints};

/// How long the certificate of a member or an agent is valid. It is renewed after half of that
/// time.
pub const CERTIFICATE_LIFETIME: Duration = Duration::from_hours(7 * 24);
/// How long an authority is valid.
const AUTHORITY_LIFETIME: Duration = Duration::from_hours(3650 * 24);
/// Certificates are valid from this long ago on, because clocks differ.
const CLOCK_SKEW: Duration = Duration::from_hours(1);
/// Most former authorities whose clients still accept the present one. Verifiers limit the length
/// of a chain.
const MAX_PREDECESSORS: usize = 4;
/// A name that only members' certificates have; each gets it unless name constraints forbid it. So
/// a client recognizes a member even under an address that the member does not know.
pub const MEMBER_DNS_NAME: &str = "member.kctl.internal";

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authority {
    /// This authority's certificate as PEM, followed by those up to its root, if any.
    pub certificate: String,
    /// The cross-signing chain as PEM; empty for the first authority. It has, in this order: this
    /// authority signed by its predecessor, the predecessor's own `cross`, and the predecessor's
    /// certificate. The module's header has an example.
    pub cross: String,
    /// The private key as PEM.
    pub key: String,
}

/// Hides the key.
impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Authority")
    }
}

fn base_params(name: String, lifetime: Duration) -> CertificateParams {
    let now = SystemTime::now();
    let mut params = CertificateParams::default();
    params.not_before = (now - CLOCK_SKEW).into();
    params.not_after = (now + lifetime).into();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.use_authority_key_identifier_extension = true;
    params
}

impl Authority {
    /// Creates an authority. `predecessor`: the one that it replaces.
    ///
    /// # Errors
    /// `CERTIFICATE_INVALID`, also if `predecessor` may not certify another authority.
    pub fn new(predecessor: Option<&Self>) -> Result<Self, Fault> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(invalid)?;
        // Authorities must not share a name. The hash of the key is as unique as the key.
        let key_hash = Digest::of(key.public_key_raw());
        let mut params = base_params(
            format!("kctl cluster {}", &hex::encode(key_hash.0)[..8]),
            AUTHORITY_LIFETIME,
        );
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key).map_err(invalid)?.pem();

        let cross = match predecessor {
            Some(predecessor) => {
                check_can_cross_sign(&predecessor.certificate, MAX_PREDECESSORS)?;
                let cross_signature = predecessor.signer()?.certify(params, &key)?;
                cross_signature + &predecessor.chain_for_successor()
            }
            None => String::new(),
        };
        Ok(Self {
            certificate,
            cross,
            key: key.serialize_pem(),
        })
    }

    /// This authority's [`Self::cross`] and certificate, with which a successor's `cross` ends.
    /// The oldest authority is dropped if the successor would exceed [`MAX_PREDECESSORS`].
    fn chain_for_successor(&self) -> String {
        let mut certificates: Vec<&str> = self
            .cross
            .split_inclusive("-----END CERTIFICATE-----\n")
            .collect();

        // Each predecessor has two entries, and those of the oldest, here A, are in the middle:
        //
        //     before: E by D, D by C, C by B, B by A, A, B, C, D
        //     after:  E by D, D by C, C by B,            B, C, D
        if certificates.len() >= 2 * MAX_PREDECESSORS {
            // Leave room for this authority, which becomes a predecessor too.
            let kept_at_each_end = MAX_PREDECESSORS - 1;
            certificates.drain(kept_at_each_end..certificates.len() - kept_at_each_end);
        }
        certificates.concat() + &normalize_pem(&self.certificate)
    }

    /// Validates an authority that the operator provides. `certificate` is its own, followed by
    /// those up to the root.
    ///
    /// # Errors
    /// `CERTIFICATE_INVALID`, with the reason.
    pub fn from_pem(certificate: &str, key: String) -> Result<Self, Fault> {
        let authority = Self {
            certificate: normalize_pem(certificate),
            cross: String::new(),
            key,
        };
        for certificate in parse_pem(&authority.certificate)? {
            check_usable(&certificate)?;
        }

        // Verifying a test certificate finds all other problems, such as name constraints that no
        // client understands.
        let test_chain = authority.issue_test_chain(&[])?;
        for anchor in parse_pem(&authority.certificate)? {
            verify::chain(&test_chain, anchor).map_err(|error| {
                invalid(format!(
                    "clients would reject the certificates of this authority: {error}"
                ))
                .hint(
                    "list its certificate first, then those up to the root; or use another \
                     authority",
                )
            })?;
        }
        Ok(authority)
    }

    /// Checks that the clients of this authority accept the certificates of `next` too, even if
    /// they know only this authority's root.
    ///
    /// # Errors
    /// `CERTIFICATE_INVALID`.
    pub fn check_successor(&self, next: &Self) -> Result<(), Fault> {
        let root = parse_pem(&self.certificate)?
            .pop()
            .ok_or_else(no_certificate)?;
        verify::chain(&next.issue_test_chain(&[])?, root).map_err(|_| {
            invalid(
                "clients of the present authority would reject the new one: their files end \
                 with different roots",
            )
            .hint(
                "add the common root to the file; or lock out absent nodes and all logins \
                 with --force",
            )
        })
    }

    fn signer(&self) -> Result<Signer, Fault> {
        let chain = parse_pem(&self.certificate)?;
        let own_certificate = chain.first().ok_or_else(no_certificate)?;
        Signer::new(own_certificate, &self.key)
    }

    /// Issues a member's certificate whose key is thrown away, to see whether clients would accept
    /// it.
    fn issue_test_chain(&self, hosts: &[&str]) -> Result<Vec<CertificateDer<'static>>, Fault> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(invalid)?;
        parse_pem(&self.certify(
            &CertificateSubject::Member(0).into(),
            &key,
            hosts,
            CERTIFICATE_LIFETIME,
        )?)
    }

    /// The hosts that the name constraints of this authority permit.
    fn permitted_hosts<'a>(&self, mut hosts: Vec<&'a str>) -> Result<Vec<&'a str>, Fault> {
        let mut anchors = parse_pem(&self.certificate)?;
        anchors.retain(|anchor| parse(anchor).is_ok_and(|anchor| has_name_constraints(&anchor)));

        // Rather than interpreting the constraints, verify a test certificate for each host.
        for anchor in anchors {
            let is_accepted =
                |test_chain: Vec<_>| verify::chain(&test_chain, anchor.clone()).is_ok();
            hosts.retain(|host| self.issue_test_chain(&[host]).is_ok_and(is_accepted));
        }
        Ok(hosts)
    }

    /// Issues a certificate for the key of `request`, and returns it as PEM with the certificates
    /// up to the root. `hosts`: names and IP addresses of a member. It omits hosts that the name
    /// constraints forbid, because clients would reject the certificate.
    ///
    /// # Errors
    /// `CERTIFICATE_INVALID`.
    pub fn issue(
        &self,
        holder: &CertificateHolder,
        request: &[u8],
        hosts: &[String],
        lifetime: Duration,
    ) -> Result<String, Fault> {
        let request =
            CertificateSigningRequestParams::from_der(&request.into()).map_err(invalid)?;
        let hosts = match holder.subject {
            CertificateSubject::Member(_) => {
                let mut hosts: Vec<&str> = hosts.iter().map(String::as_str).collect();
                hosts.push(MEMBER_DNS_NAME);
                self.permitted_hosts(hosts)?
            }
            CertificateSubject::Node(_) => Vec::new(),
        };
        self.certify(holder, &request.public_key, &hosts, lifetime)
    }

    /// Signs a certificate for `key`, and returns the whole chain that its holder presents.
    fn certify(
        &self,
        holder: &CertificateHolder,
        key: &impl PublicKeyData,
        hosts: &[&str],
        lifetime: Duration,
    ) -> Result<String, Fault> {
        let CertificateHolder {
            subject,
            installation,
        } = holder;
        let mut params = base_params(subject.to_string(), lifetime);
        if let Some(installation) = installation {
            params
                .distinguished_name
                .push(DnType::OrganizationalUnitName, installation.hex());
        }
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if let CertificateSubject::Member(_) = subject {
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

/// Gives PEM text Unix line endings and one final newline, so that it can be concatenated.
fn normalize_pem(pem: &str) -> String {
    format!("{}\n", pem.replace('\r', "").trim())
}

fn no_certificate() -> Fault {
    invalid("the authority's file has no certificate")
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
        let (client_end, server_end) = tokio::io::duplex(1 << 16);
        let connecting = client.connect("localhost", Box::new(client_end), Alpn::Grpc);
        tokio::join!(connecting, member.accept(Box::new(server_end), Alpn::Grpc))
            .0
            .is_ok()
    }

    #[tokio::test]
    async fn clients_of_the_last_authorities_accept_the_newest_by_certificate_and_by_pin() {
        // Newest first.
        let mut authorities = vec![Authority::new(None).unwrap()];
        // Rotate until the oldest authorities have dropped out of the chain.
        for _ in 0..MAX_PREDECESSORS + 2 {
            authorities.insert(0, Authority::new(authorities.first()).unwrap());
            let (key, request) = new_key().unwrap();
            let chain = authorities[0]
                .issue(
                    &CertificateSubject::Member(1).into(),
                    &request,
                    &[],
                    CERTIFICATE_LIFETIME,
                )
                .unwrap();
            let member = Keys::new(Material {
                chain,
                key,
                ..Material::default()
            })
            .unwrap();

            for (age, Authority { certificate, .. }) in authorities.iter().enumerate() {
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
                        age <= MAX_PREDECESSORS,
                        "{age} of {}",
                        authorities.len()
                    );
                }
            }
        }
    }
}
