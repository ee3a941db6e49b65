//! Parses or detects the address of a member on this machine, and chooses the IP to listen on.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs as _};
use std::time::Duration;

use kctl_net::endpoint::host_of;
use kctl_net::tls::is_host;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use tokio::net::TcpStream;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HostAddress {
    Ip(IpAddr),
    Name(String),
}

fn invalid_address(text: &str, why: &str) -> Fault {
    Fault::new(Code::ADDRESS_INVALID, format!("{text:?} {why}")).hint(
        "give --address an IP address or a host name of this machine, such as 10.0.0.1 or fd00::1",
    )
}

fn has_port(text: &str) -> bool {
    let is_host_and_port =
        |(host, port): (&str, &str)| is_host(host) && port.parse::<u16>().is_ok();
    text.parse::<SocketAddr>().is_ok() || text.split_once(':').is_some_and(is_host_and_port)
}

impl HostAddress {
    /// Accepts a host name, or an IP address with or without brackets.
    pub fn parse(text: &str) -> Result<Self, Fault> {
        let bracketed = text.strip_circumfix('[', ']');
        let ip = match bracketed {
            Some(inner) => inner.parse::<Ipv6Addr>().map(IpAddr::V6),
            None => text.parse::<IpAddr>(),
        };
        match ip {
            Ok(ip) => Self::check_ip(ip.to_canonical(), text),
            Err(_) => Self::parse_name(text),
        }
    }

    fn check_ip(ip: IpAddr, text: &str) -> Result<Self, Fault> {
        if ip.is_unspecified() || ip.is_multicast() || ip == Ipv4Addr::BROADCAST {
            return Err(invalid_address(text, "is not the address of one machine"));
        }
        if matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()) {
            return Err(invalid_address(
                text,
                "is a link-local address, which a URL cannot name",
            ));
        }
        Ok(Self::Ip(ip))
    }

    fn parse_name(text: &str) -> Result<Self, Fault> {
        if is_host(text) {
            return Ok(Self::Name(text.trim_end_matches('.').to_ascii_lowercase()));
        }
        let why = if text.contains("://") {
            "is a URL; give only its host"
        } else if has_port(text) {
            "has a port; give the port with --port"
        } else {
            "is neither an IP address nor a host name"
        };
        Err(invalid_address(text, why))
    }

    /// The address from which this machine reaches the first of `members` that answers.
    pub async fn detect_from_route_to(members: &[String]) -> Result<Self, Fault> {
        for url in members {
            let connecting = TcpStream::connect((host_of(url)?, port_of(url).unwrap_or_default()));
            if let Ok(Ok(stream)) = tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
                let local_address = stream
                    .local_addr()
                    .map_err(|e| Fault::new(Code::IO, e.to_string()))?;
                return Self::parse(&local_address.ip().to_string());
            }
        }
        Err(Fault::new(
            Code::UNREACHABLE,
            format!("no member answers at {}", members.join(", ")),
        )
        .hint("check the network, then run this command again"))
    }

    pub fn url(&self, port: u16) -> String {
        match self {
            Self::Ip(IpAddr::V6(ip)) => format!("https://[{ip}]:{port}"),
            host => format!("https://{host}:{port}"),
        }
    }

    pub fn is_loopback(&self) -> bool {
        match self {
            Self::Ip(ip) => ip.is_loopback(),
            Self::Name(name) => name == "localhost",
        }
    }

    /// The IP address to listen on. Fails if the host is another machine: a cluster would record
    /// the mistake for good.
    pub fn listen_address(&self) -> Result<IpAddr, Fault> {
        let text = self.to_string();
        let resolved = (text.as_str(), 0).to_socket_addrs();
        let resolved =
            resolved.map_err(|e| invalid_address(&text, &format!("does not resolve: {e}")))?;
        // An address belongs to this machine if a socket can bind to it.
        let local_addresses: Vec<SocketAddr> = resolved
            .filter(|address| TcpListener::bind(address).is_ok())
            .collect();

        match self {
            _ if local_addresses.is_empty() => {
                Err(invalid_address(&text, "is not an address of this machine"))
            }
            Self::Ip(ip) => Ok(*ip),
            Self::Name(_) if self.is_loopback() => Ok(Ipv4Addr::LOCALHOST.into()),
            // Listen on all interfaces, because other machines may resolve the name to another
            // address. Debian, for example, maps the machine's own name to 127.0.1.1.
            Self::Name(_) if local_addresses.iter().any(SocketAddr::is_ipv6) => {
                Ok(Ipv6Addr::UNSPECIFIED.into())
            }
            Self::Name(_) => Ok(Ipv4Addr::UNSPECIFIED.into()),
        }
    }
}

impl fmt::Display for HostAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(ip) => ip.fmt(f),
            Self::Name(name) => f.write_str(name),
        }
    }
}

pub fn port_of(url: &str) -> Option<u16> {
    url.trim_end_matches('/').rsplit_once(':')?.1.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_become_urls() {
        for (text, url) in [
            ("10.0.0.1", "https://10.0.0.1:7101"),
            ("fd00:0::1", "https://[fd00::1]:7101"),
            ("[fd00::1]", "https://[fd00::1]:7101"),
            ("::ffff:10.0.0.1", "https://10.0.0.1:7101"),
            ("CP1.example.com.", "https://cp1.example.com:7101"),
        ] {
            assert_eq!(HostAddress::parse(text).unwrap().url(7101), url);
        }
    }

    #[test]
    fn a_bad_host_is_rejected_with_its_reason() {
        for (text, why) in [
            ("0.0.0.0", "one machine"),
            ("::", "one machine"),
            ("224.0.0.1", "one machine"),
            ("fe80::1", "link-local"),
            ("https://10.0.0.1:7101", "is a URL"),
            ("10.0.0.1:7101", "has a port"),
            ("[fd00::1]:7101", "has a port"),
            ("", "neither"),
            ("10.0.0.256", "neither"),
            ("fd00:::1", "neither"),
            ("[10.0.0.1]", "neither"),
            ("a\"\nid = 2", "neither"),
        ] {
            let fault = HostAddress::parse(text).unwrap_err();
            assert_eq!(fault.code, Code::ADDRESS_INVALID, "{text}: {fault}");
            assert!(fault.message.contains(why), "{text}: {fault}");
        }
    }
}
