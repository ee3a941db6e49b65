//! Secrets that people, scripts and new machines present.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;

const PREFIX: &str = "kctl_";
const ID: usize = 6;
const SECRET: usize = 24;
const PIN: usize = 32;
const CHECKSUM: usize = 4;

/// A token. Its text is `kctl_` and the Base64 of id, secret, pin, addresses and a checksum, so that a mistyped token is told
/// from an unknown one without asking anybody.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    id: [u8; ID],
    secret: [u8; SECRET],
    /// Hash of the certificate authority that issued the members' certificates; zero: none.
    pin: [u8; PIN],
    /// gRPC URLs of members; only in tokens for joining.
    pub members: Vec<String>,
}

impl Token {
    /// `random` must come from a cryptographic generator.
    pub fn new(random: [u8; ID + SECRET], authority: Option<Digest>, members: Vec<String>) -> Self {
        let mut id = [0; ID];
        let mut secret = [0; SECRET];
        id.copy_from_slice(&random[..ID]);
        secret.copy_from_slice(&random[ID..]);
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

    /// What the control plane stores in place of the secret. The secret is random, so one round of hashing is enough.
    pub fn hash(&self) -> Digest {
        Digest::of(&self.secret)
    }

    pub fn pin(&self) -> Option<Digest> {
        (self.pin != [0; PIN]).then_some(Digest(self.pin))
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

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM] {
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
        let (body, sum) = bytes.split_last_chunk::<CHECKSUM>().ok_or_else(mistyped)?;
        if checksum(body) != *sum {
            return Err(mistyped());
        }
        let (id, rest) = body.split_first_chunk::<ID>().ok_or_else(mistyped)?;
        let (secret, rest) = rest.split_first_chunk::<SECRET>().ok_or_else(mistyped)?;
        let (pin, members) = rest.split_first_chunk::<PIN>().ok_or_else(mistyped)?;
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
    fn a_token_is_read_back_and_a_mistyped_one_is_told_apart() {
        let members = vec![
            "https://10.0.0.1:7101".to_owned(),
            "https://[::1]:7101".to_owned(),
        ];
        let token = Token::new([7; ID + SECRET], Some(Digest([9; 32])), members);
        let text = token.to_string();
        assert_eq!(text.parse::<Token>().unwrap(), token);
        assert_eq!(Token::new([7; ID + SECRET], None, Vec::new()).pin(), None);
        for position in 0..text.len() {
            let mut wrong = text.clone().into_bytes();
            wrong[position] = if wrong[position] == b'A' { b'B' } else { b'A' };
            let read = String::from_utf8(wrong).unwrap().parse::<Token>();
            assert_eq!(read.unwrap_err().code, Code::TOKEN_MISTYPED, "{position}");
        }
        assert!(!format!("{token:?}").contains("BwcH"));
    }
}
