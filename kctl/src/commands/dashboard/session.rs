//! The proxy's only session: a one-time link that becomes a cookie.
//!
//! Every local user can connect to loopback, so the proxy answers only to this cookie. Browsers
//! send cookies to all ports of a host, so another user's web server may see it. Therefore it
//! counts only for the local user who opened the link.

use std::sync::OnceLock;

use axum::http::HeaderMap;
use kctl_net::cookies;
use kctl_protocol::digest::Digest;

use super::peer::LocalPeer;

/// The path of the link, before its secret.
pub const LOGIN_PATH: &str = "/kctl-login/";

pub struct DashboardSession {
    link_secret: String,
    /// Has the port in it, so that the proxies of two clusters do not overwrite each other's
    /// cookie.
    cookie_name: String,
    cookie_secret: String,
    /// Who opened the link.
    owner: OnceLock<LocalPeer>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Login {
    /// With the value for `Set-Cookie`.
    Accepted(String),
    Used,
    Unknown,
}

/// 122 bits from the operating system's generator.
pub fn generate_secret() -> String {
    uuid::Uuid::new_v4().simple().to_string()
}

/// Compares hashes, so that the time taken says nothing about the secret.
fn is_same(given: &str, secret: &str) -> bool {
    Digest::of(given.as_bytes()) == Digest::of(secret.as_bytes())
}

impl DashboardSession {
    pub fn new(port: u16) -> Self {
        Self {
            link_secret: generate_secret(),
            cookie_name: format!("kctl_dashboard_{port}"),
            cookie_secret: generate_secret(),
            owner: OnceLock::new(),
        }
    }

    /// The path of the one-time link.
    pub fn link(&self) -> String {
        format!("{LOGIN_PATH}{}", self.link_secret)
    }

    pub fn log_in(&self, secret: &str, peer: LocalPeer) -> Login {
        if !is_same(secret, &self.link_secret) {
            return Login::Unknown;
        }
        if self.owner.set(peer).is_err() {
            return Login::Used;
        }
        // With Strict, a link that was clicked in a web page, such as a terminal in the browser,
        // would arrive logged out.
        Login::Accepted(format!(
            "{}={}; Path=/; HttpOnly; SameSite=Lax",
            self.cookie_name, self.cookie_secret
        ))
    }

    pub fn is_logged_in(&self, headers: &HeaderMap, peer: LocalPeer) -> bool {
        let has_cookie = cookies::find_all(headers, &self.cookie_name)
            .any(|value| is_same(value, &self.cookie_secret));
        has_cookie && self.owner.get() == Some(&peer)
    }
}

#[cfg(test)]
mod tests {
    use axum::http::header;

    use super::*;

    #[test]
    fn the_cookie_counts_only_for_the_user_who_opened_the_link() {
        let session = DashboardSession::new(4000);
        let owner = LocalPeer { uid: Some(1000) };
        let Login::Accepted(cookie) = session.log_in(&session.link_secret, owner) else {
            panic!("no login")
        };
        let cookies = format!("theme=é; {}", cookie.split(';').next().unwrap());
        let cookies = cookies.into_bytes().try_into().unwrap();
        let headers = HeaderMap::from_iter([(header::COOKIE, cookies)]);

        assert!(session.is_logged_in(&headers, owner));
        assert!(!session.is_logged_in(&headers, LocalPeer { uid: Some(1001) }));
        assert!(!session.is_logged_in(&headers, LocalPeer { uid: None }));
    }
}
