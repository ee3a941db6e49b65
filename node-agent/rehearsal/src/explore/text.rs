//! A value that kctl puts into a header, argument or other part of a request, to make a variant of
//! that request. It records its source, so that a report can name a secret without quoting it.

use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine as _};

use super::sizes::ConfiguredPadding;

/// The word in invented values and names.
pub const INVENTED: &str = "invented";
/// The `exp` of an expired token, in 2023. A token of 1970 would hide a bug: even code that
/// confuses units of time would reject it.
const RECENT_PAST: u64 = 1_700_000_000;
/// The year 2100, in seconds since 1970.
pub const FAR_FUTURE: u64 = 4_102_444_800;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Text {
    pub prefix: String,
    pub content: TextContent,
    pub suffix: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TextContent {
    /// An invented word.
    Word,
    /// A name and a password, in Base64.
    Login {
        user: Box<Text>,
        password: Box<Text>,
    },
    /// A well-formed token with a wrong signature.
    Jwt(Claims),
    Empty,
    /// An invented value of a certain form, such as an address.
    Fixed(String),
    /// From the code of a release.
    Constant(String),
    /// From a configuration. Reports show only its `source`, such as `config.key`.
    Secret {
        source: String,
        value: String,
    },
    /// This number of `0` characters. A command that repeats the request can generate them.
    Padding(usize),
    /// Zeros whose count comes from a configured limit. Reports name only the limit's field.
    ConfiguredPadding(ConfiguredPadding),
}

/// The payload of an invented JWT.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Claims {
    /// `sub`, `iss`, and an `exp` in the future.
    Usual,
    /// The same, with an `exp` in the past.
    Expired,
    /// Nothing but `jti`.
    OnlyId,
}

impl From<TextContent> for Text {
    fn from(content: TextContent) -> Self {
        Self {
            prefix: String::new(),
            content,
            suffix: "",
        }
    }
}

impl Text {
    pub fn fixed(value: &str) -> Self {
        TextContent::Fixed(value.into()).into()
    }

    /// The value of a header for Basic authentication.
    pub fn of_login(user: Self, password: Self) -> Self {
        let login = TextContent::Login {
            user: Box::new(user),
            password: Box::new(password),
        };
        Self::from(login).with_prefix("Basic ")
    }

    /// A text of `bytes` bytes: an `x`, so that it does not parse as a number, and then zeros.
    pub fn of_length(bytes: usize) -> Self {
        Self::from(TextContent::Padding(bytes - 1)).with_prefix("x")
    }

    /// This text with `prefix` in front.
    pub fn with_prefix(&self, prefix: &str) -> Self {
        Self {
            prefix: format!("{prefix}{}", self.prefix),
            ..self.clone()
        }
    }

    /// This text with `suffix` as its end, in place of any earlier suffix.
    pub fn with_suffix(&self, suffix: &'static str) -> Self {
        Self {
            suffix,
            ..self.clone()
        }
    }

    /// The text as it is sent. `serial` makes invented words and tokens unique, so that no cache
    /// has them.
    pub fn spell(&self, serial: Option<usize>) -> String {
        let word = match serial {
            Some(serial) => format!("{INVENTED}{serial}"),
            None => INVENTED.to_owned(),
        };
        let content = match &self.content {
            TextContent::Word => word,
            TextContent::Login { user, password } => {
                BASE64_STANDARD.encode(join_login(user, password, serial))
            }
            TextContent::Jwt(claims) => write_jwt(*claims, &word),
            TextContent::Empty => String::new(),
            TextContent::Fixed(value)
            | TextContent::Constant(value)
            | TextContent::Secret { value, .. } => value.clone(),
            TextContent::Padding(bytes) => "0".repeat(*bytes),
            TextContent::ConfiguredPadding(padding) => "0".repeat(padding.count_bytes()),
        };
        format!("{}{content}{}", self.prefix, self.suffix)
    }

    /// Its secrets, both plain and encoded.
    pub fn list_secrets(&self, serial: Option<usize>) -> Vec<String> {
        match &self.content {
            TextContent::Secret { value, .. } => vec![value.clone()],
            TextContent::Login { user, password } => {
                let mut secrets = user.list_secrets(serial);
                secrets.extend(password.list_secrets(serial));
                if !secrets.is_empty() {
                    secrets.push(Self::from(self.content.clone()).spell(serial));
                }
                secrets
            }
            _ => Vec::new(),
        }
    }

    pub fn count_padding_bytes(&self) -> usize {
        match &self.content {
            TextContent::Padding(bytes) => *bytes,
            TextContent::ConfiguredPadding(padding) => padding.count_bytes(),
            _ => 0,
        }
    }

    pub fn is_number(&self) -> bool {
        self.count_padding_bytes() == 0 && self.spell(None).parse::<serde_json::Number>().is_ok()
    }
}

pub fn join_login(user: &Text, password: &Text, serial: Option<usize>) -> String {
    format!("{}:{}", user.spell(serial), password.spell(serial))
}

fn write_jwt(claims: Claims, word: &str) -> String {
    let payload = match claims {
        Claims::Usual => format!(r#"{{"sub":"{word}","iss":"{word}","exp":{FAR_FUTURE}}}"#),
        Claims::Expired => format!(r#"{{"sub":"{word}","iss":"{word}","exp":{RECENT_PAST}}}"#),
        Claims::OnlyId => format!(r#"{{"jti":"{word}"}}"#),
    };
    let parts = [r#"{"alg":"HS256","typ":"JWT"}"#, payload.as_str(), word];
    parts
        .map(|part| BASE64_URL_SAFE_NO_PAD.encode(part))
        .join(".")
}

/// The numbers just above and below `text`, if it is one.
pub fn list_neighbours(text: &str) -> Option<[String; 2]> {
    if let Ok(number) = text.parse::<i64>() {
        return Some([1, -1].map(|step| number.saturating_add(step).to_string()));
    }
    let fraction = text.parse::<serde_json::Number>().ok()?.as_f64()?;
    Some([1.0, -1.0].map(|step| (fraction + step).to_string()))
}
