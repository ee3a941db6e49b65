//! Reads the settings of the node's proxy that shape the requests of a rehearsal.

use kctl_kong::admin_api::listen::{Protocol, list_usable};
use kctl_kong::conf::kong_env::KongEnv;
use kctl_rehearsal::plan::ProxyPorts;

/// The settings for the size of the body buffer. The first that is set wins, because an inner block
/// of nginx overrides an outer one. The last is Kong's old name for the `nginx_http_` setting.
const BODY_BUFFER_KEYS: [&str; 4] = [
    "nginx_location_client_body_buffer_size",
    "nginx_proxy_client_body_buffer_size",
    "nginx_http_client_body_buffer_size",
    "client_body_buffer_size",
];

/// The first HTTP and HTTPS listeners that a client on this machine can use. The report's curl
/// commands repeat requests on them.
pub fn find_ports(proxy_listen: &str) -> ProxyPorts {
    let find = |wanted: Protocol| {
        list_usable(proxy_listen)
            .find(|(protocol, _)| *protocol == wanted)
            .map(|(_, address)| address)
    };
    ProxyPorts {
        http: find(Protocol::Plain).or(find(Protocol::PlainHttp2)),
        https: find(Protocol::Tls),
    }
}

pub fn find_body_buffer_bytes(prepared: &KongEnv) -> Option<usize> {
    BODY_BUFFER_KEYS
        .iter()
        .find_map(|key| parse_size(prepared.get(key)?))
}

/// Reads a size of nginx, such as `8k`.
fn parse_size(text: &str) -> Option<usize> {
    let digits = text.trim_end_matches(char::is_alphabetic);
    let unit: usize = match &text[digits.len()..] {
        "" => 1,
        "k" | "K" => 1 << 10,
        "m" | "M" => 1 << 20,
        _ => return None,
    };
    unit.checked_mul(digits.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_skip_listeners_that_need_the_proxy_protocol() {
        let ports =
            find_ports("0.0.0.0:81 proxy_protocol, [::]:443 http2 ssl, 192.0.2.7:80 reuseport");
        assert_eq!(ports.http, "192.0.2.7:80".parse().ok());
        assert_eq!(ports.https, "[::1]:443".parse().ok());
    }

    #[test]
    fn a_size_may_have_a_unit() {
        assert_eq!(parse_size("512"), Some(512));
        assert_eq!(parse_size("64k"), Some(65_536));
        assert_eq!(parse_size("off"), None);
    }
}
