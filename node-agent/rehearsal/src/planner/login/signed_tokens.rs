//! Pre-signed JWTs with which a rehearsal passes Kong's `jwt` plugin, one for each asymmetric
//! algorithm. So kctl needs no private key, and its planned requests are deterministic.
//!
//! Kong looks up a token's credential by a name, the credential's `key`, such as `kctl-rs256`. Each
//! token has that name in its header `kid` and in all [`KEY_CLAIMS`]. Its timestamps are the same
//! as in the HMAC tokens that kctl signs at run time.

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

/// The token for `algorithm`. `key_claim` is the claim from which the plugin reads the credential's
/// name; `None` if the tokens lack that claim.
pub fn find(algorithm: &str, key_claim: &str) -> Option<SignedToken> {
    list().find(|token| token.algorithm == algorithm && KEY_CLAIMS.contains(&key_claim))
}

impl SignedToken {
    /// The `key` of the credential that this token names.
    pub fn name_key(&self) -> String {
        format!("kctl-{}", self.algorithm.to_lowercase())
    }

    pub fn write_pem(&self) -> String {
        let lines = self.public_key.as_bytes().chunks(PEM_LINE_BYTES);
        let content = Vec::from_iter(lines.map(String::from_utf8_lossy)).join("\n");
        format!("-----BEGIN PUBLIC KEY-----\n{content}\n-----END PUBLIC KEY-----\n")
    }
}
