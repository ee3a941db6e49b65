//! The format of the tokens that people, scripts and joining machines present.
//!
//! Besides its secret, a token may carry a `pin`: the fingerprint of the cluster's certificate
//! authority. With it, a client can verify the cluster before it sends the secret.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;

const PREFIX: &str = "kctl_";
const ID_LEN: usize = 6;
const SECRET_LEN: usize = 24;
const PIN_LEN: usize = 32;
const CHECKSUM_LEN: usize = 4;

/// A token. Its text is `kctl_` and the Base64 of id, secret, pin, addresses and a checksum. The
/// checksum detects a mistyped token without asking a member.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    id: [u8; ID_LEN],
    secret: [u8; SECRET_LEN],
    /// Hash of the certificate authority that issued the members' certificates; zero: none.
    pin: [u8; PIN_LEN],
    /// gRPC URLs of members; only in tokens for joining.
    pub members: Vec<String>,
}

impl Token {
    /// `random` must come from a cryptographic generator.
    pub fn new(
        random: [u8; ID_LEN + SECRET_LEN],
        authority: Option<Digest>,
        members: Vec<String>,
    ) -> Self {
        let mut id = [0; ID_LEN];
        let mut secret = [0; SECRET_LEN];
        id.copy_from_slice(&random[..ID_LEN]);
        secret.copy_from_slice(&random[ID_LEN..]);
        Self {
            id,
            secret,
            pin: authority.map(|d| d.0).unwrap_or_default(),
            members,
        }
    }

    /// The public name of the token.
    pub fn id(&self) -> String {
        hex::encode(self.id)
    }

    /// What the control plane stores in place of the secret. The secret is random, so one round of
    /// hashing is enough.
    pub fn hash(&self) -> Digest {
        Digest::of(&self.secret)
    }

    pub fn pin(&self) -> Option<Digest> {
        (self.pin != [0; PIN_LEN]).then_some(Digest(self.pin))
    }
}

/// Hides the secret, so that no log shows it.
impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Token({})", self.id())
    }
}

/// The text with the secret.
impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = [
            &self.id[..],
            &self.secret,
            &self.pin,
            self.members.join(",").as_bytes(),
        ]
        .concat();
        bytes.extend(checksum(&bytes));
        write!(f, "{PREFIX}{}", BASE64.encode(bytes))
    }
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_LEN] {
    let [a, b, c, d, ..] = Digest::of(bytes).0;
    [a, b, c, d]
}

impl FromStr for Token {
    type Err = Fault;

    fn from_str(text: &str) -> Result<Self, Fault> {
        let mistyped = || {
            Fault::new(Code::TOKEN_MISTYPED, "this is not a complete token of kctl")
                .hint("copy it again, from kctl_ to its last character")
        };
        let bytes = text
            .trim()
            .strip_prefix(PREFIX)
            .and_then(|rest| BASE64.decode(rest).ok());
        let bytes = bytes.ok_or_else(mistyped)?;
        let (body, sum) = bytes
            .split_last_chunk::<CHECKSUM_LEN>()
            .ok_or_else(mistyped)?;
        if checksum(body) != *sum {
            return Err(mistyped());
        }
        let (id, rest) = body.split_first_chunk::<ID_LEN>().ok_or_else(mistyped)?;
        let (secret, rest) = rest
            .split_first_chunk::<SECRET_LEN>()
            .ok_or_else(mistyped)?;
        let (pin, members) = rest.split_first_chunk::<PIN_LEN>().ok_or_else(mistyped)?;
        let members = std::str::from_utf8(members).map_err(|_| mistyped())?;
        let members = members
            .split(',')
            .filter(|url| !url.is_empty())
            .map(str::to_owned)
            .collect();
        Ok(Self {
            id: *id,
            secret: *secret,
            pin: *pin,
            members,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_round_trips_and_any_typo_is_detected() {
        let members = vec![
            "https://10.0.0.1:7101".to_owned(),
            "https://[::1]:7101".to_owned(),
        ];
        let token = Token::new([7; ID_LEN + SECRET_LEN], Some(Digest([9; 32])), members);
        let text = token.to_string();
        assert_eq!(text.parse::<Token>().unwrap(), token);
        assert_eq!(
            Token::new([7; ID_LEN + SECRET_LEN], None, Vec::new()).pin(),
            None
        );
        for position in 0..text.len() {
            let mut wrong = text.clone().into_bytes();
            wrong[position] = if wrong[position] == b'A' { b'B' } else { b'A' };
            let read = String::from_utf8(wrong).unwrap().parse::<Token>();
            assert_eq!(read.unwrap_err().code, Code::TOKEN_MISTYPED, "{position}");
        }
        // "BwcH" is the Base64 of the secret's bytes.
        assert!(!format!("{token:?}").contains("BwcH"));
    }
}
