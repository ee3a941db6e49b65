//! Chooses the proxies for a download from the environment, by curl's rules.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use reqwest::{NoProxy, Proxy, Url};

const SCHEMES: [&str; 6] = ["http", "https", "socks4", "socks4a", "socks5", "socks5h"];
/// The port that curl uses for an HTTP proxy that is given without one.
const DEFAULT_PORT: u16 = 1080;

/// The proxies for `http` and `https` URLs; a redirect may lead from one to the other.
///
/// # Errors
/// `DOWNLOAD_FAILED` if a variable that applies is not the address of a proxy.
pub fn from_environment(variable: impl Fn(&str) -> Option<String>) -> Result<Vec<Proxy>, Fault> {
    let find_first_set = |names: &[&'static str]| {
        names
            .iter()
            .find_map(|name| Some((*name, variable(name).filter(|value| !value.is_empty())?)))
    };

    let (_, exceptions) = find_first_set(&["no_proxy", "NO_PROXY"]).unwrap_or_default();
    if exceptions == "*" {
        return Ok(Vec::new());
    }
    let hosts = exceptions
        .split([',', ' ', '\t'])
        .map(|host| host.trim_matches('.'));
    // For curl, `*` is a wildcard only as the whole value, not as an item of a list.
    let hosts: Vec<&str> = hosts.filter(|host| !matches!(*host, "" | "*")).collect();
    let exceptions = NoProxy::from_string(&hosts.join(",").to_ascii_lowercase());

    // HTTP_PROXY does not count: under CGI, a request header sets it.
    let for_http = find_first_set(&["http_proxy", "all_proxy", "ALL_PROXY"]);
    let for_https = find_first_set(&["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"]);

    let mut proxies = Vec::new();
    if let Some((name, value)) = for_http {
        proxies.push(build_proxy(name, &value, Proxy::http)?.no_proxy(exceptions.clone()));
    }
    if let Some((name, value)) = for_https {
        proxies.push(build_proxy(name, &value, Proxy::https)?.no_proxy(exceptions));
    }
    Ok(proxies)
}

/// Builds a proxy from the `value` of the variable `name`.
fn build_proxy(
    name: &str,
    value: &str,
    constructor: fn(Url) -> reqwest::Result<Proxy>,
) -> Result<Proxy, Fault> {
    parse_address(value)
        .and_then(|url| constructor(url).ok())
        .ok_or_else(|| {
            // The value is not shown: it may contain a password.
            let message = format!("{name} is not the address of a proxy");
            Fault::new(Code::DOWNLOAD_FAILED, message)
                .hint(format!("set {name}=http://HOST:PORT, or unset it"))
        })
}

/// Parses `[SCHEME://][USER:PASSWORD@]HOST[:PORT]`.
fn parse_address(value: &str) -> Option<Url> {
    let (scheme, rest) = value.split_once("://").unwrap_or(("http", value));
    let mut url = Url::parse(&format!("{scheme}://{rest}")).ok()?;

    // `Url` drops an explicit port 80.
    let has_port = url.port().is_some() || rest.split('/').next()?.ends_with(":80");
    if url.scheme() == "http" && !has_port {
        url.set_port(Some(DEFAULT_PORT)).ok()?;
    }
    (SCHEMES.contains(&url.scheme()) && url.has_host()).then_some(url)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scheme_and_port_have_the_defaults_of_curl() {
        for (value, expected) in [
            ("proxy.lan:3128", Some("http://proxy.lan:3128/")),
            (
                "me:secret@proxy.lan",
                Some("http://me:secret@proxy.lan:1080/"),
            ),
            ("http://proxy.lan:80/", Some("http://proxy.lan/")),
            ("https://proxy.lan", Some("https://proxy.lan/")),
            ("socks5h://[::1]:9050", Some("socks5h://[::1]:9050")),
            ("ftp://proxy.lan", None),
            ("proxy.lan:port", None),
        ] {
            assert_eq!(
                parse_address(value).as_ref().map(Url::as_str),
                expected,
                "{value}"
            );
        }
    }
}
