//! Recognises secrets that no schema marks, by their names and forms.

use std::sync::LazyLock;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use percent_encoding::percent_decode_str;
use regex::Regex;

use super::MIN_DISTINCTIVE_BYTES;

/// A shorter part of a secret occurs in other texts by chance.
const MIN_PART_BYTES: usize = 8;
/// From this length on, even plain letters look generated: few real words are so long.
const MIN_OPAQUE_BYTES: usize = 16;

/// Names of fields that suggest a secret. Short words must stand alone: `pin`, but not `mapping`.
static SECRET_NAME: LazyLock<Regex> = LazyLock::new(|| {
    compile(
        r"(?x) secret | passw | passphrase | passcode | token | credential | private | cookie | session
    | signature | authoriz | authentic | bearer | apikey | jwt | hmac | (?:keys?|auth) (?:[^a-z]|$)
    | (?:[^a-z]|^) (?:pass|pwd|pin|salt|pepper|sig|dsn) (?:[^a-z]|$)",
    )
});
/// Ends of names that overrule [`SECRET_NAME`], as in `token_url`.
static SETTING_NAME: LazyLock<Regex> = LazyLock::new(|| {
    compile(
        r"(?x) (?: name | header | param | claim | field | prefix | type | method | mode | algorithm | scheme
    | url | uri | endpoint | path | host | port | domain | realm | scope | message | status
    | ttl | timeout | lifetime | expiry | second | length | size | same_?site ) s? $",
    )
});
/// Ends of the names of fields whose value is the name of a header, a cookie or an argument.
static NAME_OF_NAME: LazyLock<Regex> =
    LazyLock::new(|| compile("(?:header|key|cookie|param)_names?$"));
/// A token behind its scheme. The second group is the start of a next word, as in a sentence.
static TOKEN: LazyLock<Regex> =
    LazyLock::new(|| compile(r"(?:[Bb]earer|Basic)\s+([[:word:]+/.~-]+=*)( [[:alpha:]])?"));
/// All of a URL's userinfo, and the password in it. A password may contain `@` and `/`, so it ends
/// at the last `@`.
static USERINFO: LazyLock<Regex> = LazyLock::new(|| compile(r"://([^/:\s]*:(\S*)|[^/\s]+)@"));
static JWT: LazyLock<Regex> =
    LazyLock::new(|| compile(r"(?-u:\b)(eyJ[[:word:]-]+\.[[:word:]-]+\.[[:word:]-]+)"));
/// A name and a quoted value in code or JSON: `token = "a"`, `"token": "a"`, `("Token", "a")`.
static QUOTED: LazyLock<Regex> =
    LazyLock::new(|| compile(r#"([[:word:]-]+)(?:\s*=|["']\]?\s*[:,=])\s*["']([^"']{6,})["']"#));
/// An argument in a query or a form.
static ARGUMENT: LazyLock<Regex> = LazyLock::new(|| compile(r#"([[:word:].-]+)=([^&;\s"]+)"#));
/// `Name: value`, as `request-transformer` takes it. The value has at least six characters, so that
/// `host:port` does not match.
static HEADER: LazyLock<Regex> = LazyLock::new(|| compile(r"^([[:word:]-]+): ?(.{6,})$"));
static VAULT_KEY: LazyLock<Regex> =
    LazyLock::new(|| compile(r"\{vault://[[:word:]-]+/([[:word:]-]+)"));

/// The fields of a consumer's credentials that are secret.
pub const CREDENTIAL_FIELDS: [&str; 6] = [
    "key",
    "secret",
    "password",
    "client_secret",
    "access_token",
    "refresh_token",
];

/// The patterns here use `[:word:]`, because Unicode's `\w` takes megabytes of an agent's heap.
pub fn compile(pattern: &str) -> Regex {
    Regex::new(pattern).expect("the pattern is valid")
}

/// Whether the names in `path` say that its value is secret. The last name of a secret or of a
/// setting decides, so `auth.user` is secret and `auth.timeout` is not.
pub fn leads_to_secret(path: &[String]) -> bool {
    let mut names = path.iter().rev();
    let decisive = names.find(|name| names_setting(name) || names_secret(name));
    decisive.is_some_and(|name| names_secret(name))
}

/// The words of a message, each with its offset, and without the punctuation after them.
pub fn split_words(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let words = text.split(|sign: char| sign.is_whitespace() || "\"'(),;=&<>[]{}".contains(sign));
    let find_offset = |word: &str| word.as_ptr().addr() - text.as_ptr().addr();
    let words = words.map(|word| word.trim_end_matches([':', '.', '!', '?']));
    words
        .filter(|word| !word.is_empty())
        .map(move |word| (find_offset(word), word))
}

/// Whether `word` is more like a key than like a word, a number or a path.
pub fn looks_generated(word: &str) -> bool {
    // Skip the first character, because any word may be capitalized.
    let has = |is_kind: fn(char) -> bool| word.chars().skip(1).any(is_kind);
    // A digit counts as a symbol; the separators of names and paths do not.
    let has_symbol = has(|sign| !sign.is_alphabetic() && !"-_./:".contains(sign));
    let is_mixed = has_symbol || (has(char::is_lowercase) && has(char::is_uppercase));
    let min_bytes = if is_mixed {
        MIN_DISTINCTIVE_BYTES
    } else {
        MIN_OPAQUE_BYTES
    };
    word.len() >= min_bytes && has(char::is_alphabetic) && !word.starts_with(['/', '.'])
}

pub fn names_secret(name: &str) -> bool {
    SECRET_NAME.is_match(&name.to_lowercase()) && !names_setting(name)
}

/// Whether the field only says how to use a secret, as `key_names` and `token_url` do.
pub fn names_setting(name: &str) -> bool {
    SETTING_NAME.is_match(&name.to_lowercase())
}

/// Whether the field at `path` has the names of headers, cookies or arguments, as `key_names` does.
pub fn leads_to_name(path: &[String]) -> bool {
    let field = path.iter().rfind(|part| part.parse::<usize>().is_err());
    field.is_some_and(|name| NAME_OF_NAME.is_match(name))
}

/// The segments of a URL's path and the values of its query. A webhook has its secret there.
pub fn split_url(text: &str) -> impl Iterator<Item = &str> {
    let address = text.split_once("://").unwrap_or_default().1;
    let parts = address.split(['/', '?', '&', '=', '#']).skip(1);
    parts.filter(|part| part.len() >= MIN_PART_BYTES)
}

/// The parts of a secret that a plugin may repeat, such as one cookie or one line of a key.
pub fn split_secret(secret: &str) -> impl Iterator<Item = String> {
    let parts = secret.split(['\n', ' ', ',', ';', ':', '=', '&', '"']);
    parts
        .filter(|part| part.len() >= MIN_PART_BYTES)
        .map(str::to_owned)
}

/// Finds the secrets within a longer text, such as a URL or a header, also in decoded form.
pub fn find_embedded(text: &str) -> Vec<String> {
    let mut secrets = Vec::new();
    for found in TOKEN.captures_iter(text) {
        let token = &found[1];
        // As in `Bearer token is missing` and `Basic realm="shop"`.
        let is_prose = (found.get(2).is_some() && !looks_generated(token)) || token == "realm=";
        if !is_prose {
            secrets.push(token.to_owned());
            secrets.extend(decode_password(token));
        }
    }
    for found in USERINFO.captures_iter(text).chain(JWT.captures_iter(text)) {
        for credential in found.iter().skip(1).flatten() {
            secrets.extend([credential.as_str().into(), decode_url(credential.as_str())]);
        }
    }
    let pairs = ARGUMENT
        .captures_iter(text)
        .chain(QUOTED.captures_iter(text));
    for pair in pairs.chain(HEADER.captures(text)) {
        if names_secret(&pair[1]) {
            secrets.push(decode_url(&pair[2]));
            secrets.push(pair[2].to_owned());
            // In code, the end of a string may follow.
            secrets.push(pair[2].trim_end_matches(['\'', ')', ',']).to_owned());
            // A form writes a space as `+`.
            secrets.push(decode_url(&pair[2].replace('+', " ")));
        }
    }
    secrets
}

pub fn decode_url(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// The password in the Base64 of `user:password`, which basic authentication sends.
fn decode_password(login: &str) -> Option<String> {
    let decoded = String::from_utf8(BASE64_STANDARD.decode(login).ok()?).ok()?;
    decoded
        .split_once(':')
        .map(|(_, password)| password.to_owned())
}

/// For each `{vault://env/db-pass}` in `text`: `DB_PASS`, the name of its environment variable
/// without the prefix that the vault may add.
pub fn list_vault_keys(text: &str) -> Vec<String> {
    let references = VAULT_KEY.captures_iter(text);
    references
        .map(|found| found[1].to_uppercase().replace('-', "_"))
        .collect()
}
