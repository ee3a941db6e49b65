//! Checks the addresses that kctl listens on or connects to.
//!
//! An agent runs the code that a control plane sends, so an open port would be a way to run code on
//! every gateway. Connections without encryption are allowed only on loopback, unless the operator
//! explicitly permits others.

use std::net::{IpAddr, SocketAddr};

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

const HTTPS: &str = "https://";

fn insecure_address(action: &str, address: &str) -> Fault {
    Fault::new(
        Code::INSECURE_ADDRESS,
        format!("{action} {address} is not on loopback and the connection is not encrypted"),
    )
    .hint("use https:// addresses; for a trusted network without encryption, add --insecure")
}

/// Whether `url` is the address of an encrypted endpoint.
pub fn is_encrypted(url: &str) -> bool {
    url.starts_with(HTTPS)
}

/// Checks that `address` may be listened on. `allow_remote`: connections are encrypted, or the
/// operator permits plain ones.
///
/// # Errors
/// `INSECURE_ADDRESS` for other addresses than those on loopback.
pub fn check_bind(address: SocketAddr, allow_remote: bool) -> Result<(), Fault> {
    if allow_remote || address.ip().is_loopback() {
        Ok(())
    } else {
        Err(insecure_address("listening on", &address.to_string()))
    }
}

/// Checks that `url` (`https://host:port` or `http://host:port`) may be dialled. Names other than
/// `localhost` count as remote. `insecure` permits `http://` to a remote host.
///
/// # Errors
/// `INSECURE_ADDRESS`, or `ADDRESS_INVALID` for another form of URL.
pub fn check_dial(url: &str, insecure: bool) -> Result<(), Fault> {
    let host = host_of(url)?;
    if insecure || is_loopback(host) || is_encrypted(url) {
        Ok(())
    } else {
        Err(insecure_address("dialling", url))
    }
}

/// `host` is a name, or an address with or without brackets.
pub fn is_loopback(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

/// The host in `url`: an address without brackets, or a name.
///
/// # Errors
/// `ADDRESS_INVALID`.
pub fn host_of(url: &str) -> Result<&str, Fault> {
    let invalid = || {
        Fault::new(
            Code::ADDRESS_INVALID,
            format!("{url:?} is not an address of the form https://host:port"),
        )
        .hint("give the scheme, the host and the port")
    };
    let rest = url
        .strip_prefix(HTTPS)
        .or_else(|| url.strip_prefix("http://"))
        .ok_or_else(invalid)?;
    let authority = rest.split(['/', '?', '#']).next().unwrap_or("");
    let (host, port) = authority.rsplit_once(':').ok_or_else(invalid)?;
    if host.is_empty() || host.contains('@') || port.parse::<u16>().is_err() {
        return Err(invalid());
    }
    Ok(host.strip_circumfix('[', ']').unwrap_or(host))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_addresses_must_be_on_loopback_unless_insecure() {
        for (url, ok) in [
            ("http://127.0.0.1:1", true),
            ("http://[::1]:1", true),
            ("http://localhost:1", true),
            ("http://127.0.0.1.example:1", false),
            ("http://10.0.0.1:1", false),
            ("https://10.0.0.1:1", true),
            ("https://kong.example:1", true),
            ("https://10.0.0.1", false),
            ("http://127.0.0.1@evil:1", false),
            ("127.0.0.1:1", false),
            ("http://:1", false),
        ] {
            assert_eq!(check_dial(url, false).is_ok(), ok, "{url}");
        }
        assert!(check_dial("http://10.0.0.1:1", true).is_ok());
        assert!(check_bind("0.0.0.0:0".parse().unwrap(), false).is_err());
        assert!(check_bind("[::1]:0".parse().unwrap(), false).is_ok());
    }
}
