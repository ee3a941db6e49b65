//! Recognises requests to Kong's Admin API and Status API, which may be logged to the same file as
//! those to its proxy.

use kctl_kong::logs::access_log::API_SERVERS;
use kctl_log_format::Response;

/// What monitors ask Kong's APIs for.
const MONITORED_PATHS: [&[u8]; 3] = [b"/status", b"/status/ready", b"/metrics"];
/// The first segments of the Admin API's paths.
const ADMIN_SEGMENTS: &[&str] = &[
    "acls",
    "acme",
    "basic-auths",
    "ca_certificates",
    "cache",
    "certificates",
    "clustering",
    "config",
    "consumers",
    "debug",
    "endpoints",
    "filter-chains",
    "hmac-auths",
    "jwts",
    "key-auths",
    "key-sets",
    "keys",
    "metrics",
    "oauth2",
    "oauth2_tokens",
    "plugins",
    "proxy-cache",
    "routes",
    "schemas",
    "services",
    "snis",
    "status",
    "tags",
    "targets",
    "timers",
    "upstreams",
    "vaults",
];

/// Whether the line names one of the APIs, by nginx's `$server_name` or `$server_port`.
pub(super) fn names_api(response: &Response<'_>, api_ports: &[u16]) -> bool {
    let mut names = API_SERVERS.iter().map(|name| name.as_bytes());
    let mut ports = api_ports.iter().copied();
    names.any(|name| response.server_name == Some(name))
        || ports.any(|port| response.server_port == Some(port))
}

pub(super) fn is_monitored_path(target: &[u8]) -> bool {
    MONITORED_PATHS.contains(&target)
}

/// The first segment of the path, if the Admin API has such paths: `plugins` for `/plugins/1`.
pub(super) fn find_admin_segment(target: &[u8]) -> Option<&'static str> {
    let first = target.split(|byte| matches!(byte, b'/' | b'?')).nth(1)?;
    let mut segments = ADMIN_SEGMENTS.iter().copied();
    segments.find(|segment| segment.as_bytes() == first)
}
