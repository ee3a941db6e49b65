//! Closes the ports of a scratch Kong to other local users. nginx demands a header.

/// nginx reads it as `$http_kctl_secret`.
pub const HEADER: &str = "Kctl-Secret";

#[derive(Clone, Debug)]
pub struct Secret(String);

impl Secret {
    #[expect(clippy::disallowed_methods, reason = "it must be random")]
    pub fn generate() -> Self {
        Self(hex::encode(rand::random::<[u8; 16]>()))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The directive for a `server` block. nginx runs it before it chooses a location, whatever
    /// `satisfy` says.
    pub fn directive(&self) -> String {
        format!("if ($http_kctl_secret != {}) {{ return 403; }}", self.0)
    }

    /// The key and value of a setting that injects the directive into one of Kong's servers.
    ///
    /// Kong renders `allow VALUE;`, and no `;` may follow a block. So the directive stands between
    /// two harmless `allow`s.
    pub fn setting(&self, server: &str) -> (String, String) {
        (
            format!("nginx_{server}_allow"),
            format!("127.0.0.1; {} allow 127.0.0.1", self.directive()),
        )
    }
}
