//! Finds the listener of one of Kong's servers that this machine can reach, and builds an HTTP
//! client for it.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod tls;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kctl_net::http;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use kctl_protocol::word_enum;
use reqwest::redirect::Policy;
use reqwest::{Client, Url};

pub use tls::ClientCertificate;

word_enum! {
    /// One of Kong's HTTP servers, with its name in Kong's settings and files.
    pub enum Server {
        Proxy = "proxy",
        Admin = "admin",
        Status = "status",
    }
}

impl Server {
    /// The paths of the server's certificates, from the settings in `.kong_env`. That file has a
    /// path for each certificate, except for one from a vault. Kong writes such a certificate to
    /// `ssl/SERVER-N.crt` in its prefix, where N is its position in the list.
    fn certificates<'a>(self, setting: impl Fn(&str) -> Option<&'a str>) -> Vec<PathBuf> {
        let name = self.as_str();
        let prefix = Path::new(setting("prefix").unwrap_or_default());
        let listed = match self {
            Self::Proxy => setting("ssl_cert"),
            Self::Admin | Self::Status => setting(&format!("{name}_ssl_cert")),
        };

        let items = listed
            .into_iter()
            .flat_map(|list| list.split(','))
            .map(str::trim);
        let files = items.zip(1..).map(|(item, number)| {
            if item.starts_with("{vault://") {
                format!("ssl/{name}-{number}.crt")
            } else {
                item.to_owned()
            }
        });
        // An nginx directive that is injected through kong.conf may add another certificate.
        let injected = setting(&format!("nginx_{name}_ssl_certificate")).map(str::to_owned);
        files
            .chain(injected)
            .map(|file| prefix.join(file))
            .collect()
    }
}

/// How a server can be reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KongListener {
    /// `off`, or not set.
    Off,
    /// Only listeners that expect the PROXY protocol, or that have no IP address.
    Unusable,
    Open(Endpoint),
}

impl KongListener {
    /// Chooses from a list like `127.0.0.1:8001 reuseport, 127.0.0.1:8444 http2 ssl`. `setting`
    /// reads `.kong_env`.
    pub fn of<'a>(server: Server, setting: impl Fn(&str) -> Option<&'a str>) -> Self {
        let list = setting(&format!("{server}_listen"))
            .unwrap_or_default()
            .trim();
        if list.is_empty() || list == "off" {
            return Self::Off;
        }

        let usable_listeners = list_usable(list);
        // `Protocol` is ordered by preference.
        let preferred = usable_listeners.min_by_key(|(protocol, _)| *protocol);
        let Some((protocol, address)) = preferred else {
            return Self::Unusable;
        };
        Self::Open(Endpoint {
            address,
            certificates: (protocol == Protocol::Tls).then(|| server.certificates(setting)),
            server_name: None,
        })
    }

    pub fn endpoint(self) -> Option<Endpoint> {
        match self {
            Self::Open(endpoint) => Some(endpoint),
            Self::Off | Self::Unusable => None,
        }
    }
}

/// What a listener speaks, in order of preference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    Plain,
    Tls,
    /// `http2` without `ssl`, which accepts HTTP/1.1 only since Kong 3.6.
    PlainHttp2,
}

/// The listeners of a `*_listen` list that a client on this machine can use.
pub fn list_usable(list: &str) -> impl Iterator<Item = (Protocol, SocketAddr)> {
    list.split(',').filter_map(parse)
}

/// Parses one item of a `*_listen` list, and replaces a wildcard address with loopback. Returns
/// `None` for a listener that the agent cannot use.
fn parse(item: &str) -> Option<(Protocol, SocketAddr)> {
    let address = item.split_whitespace().next()?;
    let mut address: SocketAddr = match address.strip_prefix("localhost:") {
        Some(port) => (Ipv4Addr::LOCALHOST, port.parse().ok()?).into(),
        None => address.parse().ok()?,
    };
    match address.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => address.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => address.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }

    let has_flag = |flag: &str| item.split_whitespace().any(|word| word == flag);
    if has_flag("proxy_protocol") {
        return None;
    }
    let protocol = if has_flag("ssl") {
        Protocol::Tls
    } else if has_flag("http2") {
        Protocol::PlainHttp2
    } else {
        Protocol::Plain
    };
    Some((protocol, address))
}

/// A listener that the agent can use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    address: SocketAddr,
    /// Files of the certificates that it may show; `None` without TLS.
    certificates: Option<Vec<PathBuf>>,
    server_name: Option<String>,
}

impl Endpoint {
    pub fn plain(address: SocketAddr) -> Self {
        Self {
            address,
            certificates: None,
            server_name: None,
        }
    }

    pub fn is_encrypted(&self) -> bool {
        self.certificates.is_some()
    }

    /// Sends the name in the Host header `host` as the TLS server name (SNI), still to the same
    /// address. Kong then chooses among its certificate entities, which the agent does not know, so
    /// the client accepts any certificate.
    #[must_use]
    pub fn for_host(self, host: &str) -> Self {
        if !self.is_encrypted() {
            return self;
        }
        let url = Url::parse(&format!("https://{host}")).ok();
        Self {
            server_name: url.as_ref().and_then(Url::domain).map(str::to_owned),
            ..self
        }
    }

    /// Scheme, host and port, without a trailing slash. Only for [`Self::client`].
    pub fn url(&self) -> String {
        let scheme = if self.is_encrypted() { "https" } else { "http" };
        match &self.server_name {
            Some(name) => format!("{scheme}://{name}:{}", self.address.port()),
            None => format!("{scheme}://{}", self.address),
        }
    }

    /// A client that uses no proxy and follows no redirect. Every request has its own connection,
    /// because an old worker may answer a kept one long after a reload.
    ///
    /// # Errors
    /// `CERTIFICATE_INVALID` if `client_certificate` cannot be used.
    pub fn client(
        &self,
        timeout: Duration,
        client_certificate: Option<&ClientCertificate>,
    ) -> Result<Client, Failure> {
        let mut builder = http::direct_client()
            .pool_max_idle_per_host(0)
            .timeout(timeout)
            .redirect(Policy::none());
        if let Some(name) = &self.server_name {
            builder = builder.resolve(name, self.address);
        }
        if self.is_encrypted() {
            // With a server name, any certificate is accepted; see `for_host`.
            let pinned_certificates = match self.server_name {
                Some(_) => None,
                None => self.certificates.as_deref(),
            };
            builder = builder.tls_backend_preconfigured(tls::config(
                self.address,
                pinned_certificates,
                client_certificate,
            )?);
        }
        builder
            .build()
            .map_err(|e| Failure::new(Code::INTERNAL, http::failure_reason(&e)))
    }

    /// Explains a request that failed because of the listener's certificate.
    pub fn explain_certificate_error(&self, error: &reqwest::Error) -> Option<String> {
        tls::explain_certificate_error(error, self.certificates.as_ref()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listener(server: Server, settings: &[(&str, &str)]) -> KongListener {
        KongListener::of(server, |key| {
            settings
                .iter()
                .find(|(k, _)| *k == key)
                .map(|(_, value)| *value)
        })
    }

    #[test]
    fn a_plain_listener_is_preferred_to_one_with_tls() {
        let admin = |list| listener(Server::Admin, &[("admin_listen", list)]);
        for (list, url) in [
            (
                "127.0.0.1:8001 reuseport backlog=16384, 127.0.0.1:8002",
                "http://127.0.0.1:8001",
            ),
            ("0.0.0.0:8444 ssl, 0.0.0.0:8001", "http://127.0.0.1:8001"),
            ("localhost:8444 http2 ssl", "https://127.0.0.1:8444"),
            ("[::]:8001 http2, [::]:8444 ssl", "https://[::1]:8444"),
            (
                "0.0.0.0:8001 proxy_protocol, 0.0.0.0:8444 ssl",
                "https://127.0.0.1:8444",
            ),
        ] {
            assert_eq!(admin(list).endpoint().unwrap().url(), url, "{list}");
        }
        assert_eq!(admin("unix:/x/admin.sock"), KongListener::Unusable);
        assert_eq!(admin("off"), KongListener::Off);
        assert_eq!(listener(Server::Status, &[]), KongListener::Off);
    }

    #[test]
    fn a_host_changes_neither_address_nor_port() {
        let proxy = listener(Server::Proxy, &[("proxy_listen", "0.0.0.0:8443 ssl")])
            .endpoint()
            .unwrap();
        assert_eq!(
            proxy.clone().for_host("API.example:99").url(),
            "https://api.example:8443"
        );
        for host in ["", "192.0.2.1", "0xc0000201", "[2001:db8::1]:99"] {
            assert_eq!(proxy.clone().for_host(host), proxy, "{host}");
        }
    }

    #[test]
    fn each_server_has_its_own_certificates() {
        let settings = [
            ("prefix", "/p"),
            ("proxy_listen", "0.0.0.0:8443 ssl"),
            ("ssl_cert", "/rsa.crt,{vault://env/ecdsa}"),
            ("admin_listen", "0.0.0.0:8444 ssl"),
            ("admin_ssl_cert", "/admin.crt"),
            ("nginx_admin_ssl_certificate", "more.crt"),
        ];
        let files = |server| {
            listener(server, &settings)
                .endpoint()
                .unwrap()
                .certificates
                .unwrap()
        };
        assert_eq!(
            files(Server::Proxy),
            ["/rsa.crt", "/p/ssl/proxy-2.crt"].map(PathBuf::from)
        );
        assert_eq!(
            files(Server::Admin),
            ["/admin.crt", "/p/more.crt"].map(PathBuf::from)
        );
    }
}
