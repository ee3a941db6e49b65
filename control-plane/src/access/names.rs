//! The host names and IP addresses that a member's certificate must cover.

use std::collections::BTreeSet;
use std::net::IpAddr;

use kctl_net::endpoint::host_of;
use kctl_net::tls::{Authority, CERTIFICATE_LIFETIME, MEMBER_DNS_NAME, Material, new_key};
use kctl_protocol::certificate::CertificateSubject;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_raft::MemberAddress;

use crate::config::MemberConfig;

#[derive(Clone, Debug)]
pub struct CertificateNames {
    /// The hosts of the member's URLs, and `names` in `[tls]`. Clients use them.
    pub configured: BTreeSet<String>,
    /// Loopback and the addresses that it listens on. An authority with name constraints may leave
    /// them out.
    implied: BTreeSet<String>,
}

/// Normalizes a host to the spelling that certificates use.
fn normalize_host(host: &str) -> String {
    host.parse::<IpAddr>()
        .map_or_else(|_| host.to_ascii_lowercase(), |address| address.to_string())
}

impl CertificateNames {
    /// The hosts of these addresses alone.
    ///
    /// # Errors
    /// `ADDRESS_INVALID`.
    pub fn from_address(address: &MemberAddress) -> Result<Self, Fault> {
        let hosts = [&address.grpc, &address.http, &address.raft]
            .map(|url| host_of(url).map(normalize_host));
        Ok(Self {
            configured: hosts.into_iter().collect::<Result<_, _>>()?,
            implied: BTreeSet::new(),
        })
    }

    /// # Errors
    /// `CONFIG_INVALID`, `ADDRESS_INVALID`.
    pub fn from_config(config: &MemberConfig) -> Result<Self, Fault> {
        let mut configured = Self::from_address(&config.address()?)?.configured;
        configured.extend(config.tls.names.iter().map(|name| normalize_host(name)));

        let listen = &config.listen;
        let listen_ips = [listen.grpc, listen.http, listen.raft].map(|address| address.ip());
        let listen_ips = listen_ips
            .iter()
            .filter(|ip| !ip.is_unspecified())
            .map(ToString::to_string);
        let implied = listen_ips
            .chain(["localhost", "127.0.0.1", "::1"].map(str::to_owned))
            .collect();
        Ok(Self {
            configured,
            implied,
        })
    }

    pub fn all(&self) -> Vec<String> {
        self.configured.union(&self.implied).cloned().collect()
    }

    /// Whether the certificate has every configured name, and none that was taken out of the
    /// configuration.
    pub fn match_certificate(&self, material: &Material) -> bool {
        let hosts = material.hosts();
        // Every member's certificate has `MEMBER_DNS_NAME`, by which clients recognize a member.
        let is_automatic = |host: &String| host == MEMBER_DNS_NAME || self.implied.contains(host);
        self.configured.is_subset(&hosts) && hosts.difference(&self.configured).all(is_automatic)
    }

    /// Creates a key for the member `id`, and issues its certificate for these names.
    ///
    /// # Errors
    /// As [`Self::check`].
    pub fn certify(&self, id: u64, authority: &Authority) -> Result<Material, Fault> {
        let (key, request) = new_key()?;
        let chain = authority.issue(
            &CertificateSubject::Member(id).into(),
            &request,
            &self.all(),
            CERTIFICATE_LIFETIME,
        )?;
        let material = Material {
            chain,
            key,
            ..Material::default()
        };
        self.check(&material)?;
        Ok(material)
    }

    /// Checks a new certificate.
    ///
    /// # Errors
    /// `CERTIFICATE_INVALID` if the authority left out a configured name.
    pub fn check(&self, material: &Material) -> Result<(), Fault> {
        let hosts = material.hosts();
        let Some(missing) = self.configured.difference(&hosts).next() else {
            return Ok(());
        };
        Err(Fault::new(
            Code::CERTIFICATE_INVALID,
            format!("the name constraints of the authority do not permit {missing}"),
        )
        .hint(
            "give this member addresses and [tls] names that they permit, or use another authority",
        ))
    }
}
