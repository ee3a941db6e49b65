//! The URL of a control plane in Konnect's API.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use reqwest::Url;

#[derive(Clone, Debug)]
pub struct KonnectAddress(Url);

impl KonnectAddress {
    /// # Errors
    /// `CONFIG_INVALID`. The message omits the text, which may be a misplaced token.
    pub fn parse(text: &str) -> Result<Self, Fault> {
        let url = Url::parse(text.trim().trim_end_matches('/'));
        let address = Self(url.map_err(|_| invalid("is not a URL"))?);
        let url = &address.0;
        let is_local_http = url.scheme() == "http" && address.is_loopback();
        if url.scheme() != "https" && !is_local_http {
            return Err(invalid("needs https://, because requests carry the token"));
        }
        let has_user = !url.username().is_empty() || url.password().is_some();
        if has_user || url.query().is_some() || url.fragment().is_some() {
            return Err(invalid("must have no user, query or fragment"));
        }
        if url.path().rsplit('/').nth(1) != Some("control-planes") {
            return Err(invalid("does not end in /control-planes/ID"));
        }
        Ok(address)
    }

    pub(crate) fn is_loopback(&self) -> bool {
        kctl_net::endpoint::is_loopback(self.0.host_str().unwrap_or_default())
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        self.0.scheme() == "https"
    }

    /// Escapes each segment, so that a name from an answer cannot lead elsewhere.
    pub(crate) fn join(&self, segments: &[&str]) -> Url {
        let mut url = self.0.clone();
        if let Ok(mut path) = url.path_segments_mut() {
            path.extend(segments);
        }
        url
    }
}

fn invalid(why: &str) -> Fault {
    Fault::new(Code::CONFIG_INVALID, format!("KCTL_KONNECT_URL {why}"))
        .hint("set it to https://REGION.api.konghq.com/v2/control-planes/ID")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_names_one_control_plane_and_protects_the_token() {
        for (text, is_valid) in [
            ("https://konnect.test/v2/control-planes/1/", true),
            ("http://[::1]:80/v2/control-planes/1", true),
            ("http://konnect.test/v2/control-planes/1", false),
            ("https://me@konnect.test/v2/control-planes/1", false),
            ("https://konnect.test/v2/control-planes/", false),
            ("https://konnect.test/v2/control-planes/1/nodes", false),
            ("kpat_secret", false),
        ] {
            assert_eq!(KonnectAddress::parse(text).is_ok(), is_valid, "{text}");
        }
    }
}
