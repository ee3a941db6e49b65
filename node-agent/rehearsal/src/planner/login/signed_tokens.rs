//! Has a token for each algorithm of `jwt` that needs a private key. They were signed beforehand, so
//! kctl has no such key, and equal gateways give equal plans.
//!
//! Each token has its key, such as `kctl-rs256`, in the header `kid` and in the claims of
//! [`KEY_CLAIMS`]. Its times are those of the tokens that kctl signs itself.

const TOKENS: &str = include_str!("signed_tokens.txt");
const KEY_CLAIMS: [&str; 7] = ["kid", "iss", "sub", "aud", "azp", "client_id", "key"];
const PEM_LINE_BYTES: usize = 64;

pub struct SignedToken {
    pub algorithm: &'static str,
    /// In DER and Base64.
    public_key: &'static str,
    pub text: &'static str,
}

pub fn list() -> impl Iterator<Item = SignedToken> {
    let lines = TOKENS.lines().filter(|line| !line.starts_with('#'));
    lines.filter_map(|line| {
        let mut words = line.split(' ');
        Some(SignedToken {
            algorithm: words.next()?,
            public_key: words.next()?,
            text: words.next()?,
        })
    })
}

/// `None` if no token has its key in `key_claim`.
pub fn find(algorithm: &str, key_claim: &str) -> Option<SignedToken> {
    list().find(|token| token.algorithm == algorithm && KEY_CLAIMS.contains(&key_claim))
}

impl SignedToken {
    pub fn name_key(&self) -> String {
        format!("kctl-{}", self.algorithm.to_lowercase())
    }

    pub fn write_pem(&self) -> String {
        let lines = self.public_key.as_bytes().chunks(PEM_LINE_BYTES);
        let content = Vec::from_iter(lines.map(String::from_utf8_lossy)).join("\n");
        format!("-----BEGIN PUBLIC KEY-----\n{content}\n-----END PUBLIC KEY-----\n")
    }
}
