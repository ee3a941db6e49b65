//! Adds invented credentials to a rehearsal's requests, in the header, query argument, cookie or
//! body field that each auth plugin reads.
//!
//! A [`Draft`] is a request under construction, and an [`Attempt`] is one with its credentials. An
//! auth plugin's `fields` are its `config` before the change, and `new_fields` after it.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use hmac::{Hmac, KeyInit, Mac};
use kctl_router::entities::row;
use kctl_router::matching::draft::{Draft, RequestField};
use serde_json::{Value, json};
use sha2::{Sha256, Sha384, Sha512};

use super::Attempt;
use super::account::{CREATED_AT, ConsumerAccount};
use super::auth_plugin::{AuthPlugin, Mechanism};
use crate::plan::{ClientKind, InventedCredential};
use crate::planner::credentials::{DEFAULT_KEY_NAME, read_key_claim};
use crate::run::PluginInput;

const AUTHORIZATION: &str = "authorization";
/// Both `basic-auth` and `hmac-auth` read either header.
const AUTHORIZATIONS: [&str; 2] = [AUTHORIZATION, "proxy-authorization"];
/// [`CREATED_AT`] as an HTTP date.
const DATE: &str = "Mon, 01 Jan 2024 00:00:00 GMT";
/// About sixty years, in seconds.
pub const LIFETIME: u64 = 2_000_000_000;

/// Limits the requests of [`present_elsewhere`], because a configuration may list many names.
const MAX_ALTERNATIVE_CARRIERS: usize = 4;

/// One way to send a credential.
#[derive(Clone)]
struct Carrier {
    input: PluginInput,
    value: String,
}

impl Carrier {
    fn header(name: &str, value: &str) -> Self {
        // OpenResty finds `X_Key` only under `x-key`.
        let name = name.to_lowercase().replace('_', "-");
        Self::new(PluginInput::Header(name), value)
    }

    fn new(input: PluginInput, value: &str) -> Self {
        Self {
            input,
            value: value.to_owned(),
        }
    }

    /// Adds the credential to the request, and returns its place. `None` if the route or another
    /// credential needs that field, or if nginx would reject the request.
    fn add_to(self, attempt: &mut Attempt) -> Option<PluginInput> {
        let (field, value) = match &self.input {
            PluginInput::Header(name) => (RequestField::Header(name.clone()), self.value),
            PluginInput::Argument(name) => (RequestField::Query(name.clone()), self.value),
            PluginInput::Cookie(name) => (
                RequestField::Header("cookie".into()),
                format!("{name}={}", self.value),
            ),
            PluginInput::BodyField(name) => {
                let mut body: Value = serde_json::from_str(&attempt.body).ok()?;
                body[name] = json!(self.value);
                attempt.body = body.to_string();
                return Some(self.input);
            }
            _ => return None,
        };
        let mut changed = attempt.draft.clone();
        changed.set(&field, value);
        if !attempt.draft.values(&field).is_empty() || !changed.is_sendable() {
            return None;
        }
        attempt.draft = changed;
        Some(self.input)
    }
}

/// Adds as many credentials as fit. The auth plugins compete for headers, so their order matters.
pub fn present_all(
    auth_plugins: &[AuthPlugin],
    account: &ConsumerAccount,
    draft: &Draft,
) -> Attempt {
    let forwards = present_in_order(auth_plugins.iter(), account, draft);
    let backwards = present_in_order(auth_plugins.iter().rev(), account, draft);
    if backwards.credentials.len() > forwards.credentials.len() {
        backwards
    } else {
        forwards
    }
}

fn present_in_order<'a>(
    auth_plugins: impl Iterator<Item = &'a AuthPlugin>,
    account: &ConsumerAccount,
    draft: &Draft,
) -> Attempt {
    let mut attempt = Attempt::without_credentials(draft);
    for auth in auth_plugins {
        present(auth, rank_carriers(auth, account), &mut attempt);
    }
    attempt
}

/// Returns a request for each way to send the credential of `auth`, except the first, which
/// [`present_all`] tries. Each request also has the credentials for the `others`.
pub fn present_elsewhere(
    auth: &AuthPlugin,
    others: &[&AuthPlugin],
    account: &ConsumerAccount,
    drafts: &[Draft],
) -> Vec<Attempt> {
    let carriers = rank_carriers(auth, account).into_iter();
    carriers
        .skip(1)
        .filter_map(|carrier| present_last(auth, &[carrier], others, account, drafts))
        .map(|attempt| attempt.held_by(ClientKind::Elsewhere))
        .take(MAX_ALTERNATIVE_CARRIERS)
        .collect()
}

/// Returns a request with `token` for the `jwt` plugin `auth`, and credentials for the `others`.
pub fn present_token(
    auth: &AuthPlugin,
    others: &[&AuthPlugin],
    account: &ConsumerAccount,
    drafts: &[Draft],
    token: &str,
) -> Option<Attempt> {
    let carriers = list_jwt_carriers(&auth.fields, token);
    present_last(auth, &carriers, others, account, drafts)
}

/// Adds the credentials of `others`, and then that of `auth`, to the first of `drafts` that has
/// room.
fn present_last(
    auth: &AuthPlugin,
    carriers: &[Carrier],
    others: &[&AuthPlugin],
    account: &ConsumerAccount,
    drafts: &[Draft],
) -> Option<Attempt> {
    drafts.iter().find_map(|draft| {
        let mut attempt = present_in_order(others.iter().copied(), account, draft);
        present(auth, carriers.to_vec(), &mut attempt).then_some(attempt)
    })
}

/// Uses the first carrier that fits, and returns whether there was one.
fn present(auth: &AuthPlugin, carriers: Vec<Carrier>, attempt: &mut Attempt) -> bool {
    let Some(input) = carriers
        .into_iter()
        .find_map(|carrier| carrier.add_to(attempt))
    else {
        return false;
    };
    let mut inputs = vec![input];
    if auth.mechanism == Mechanism::Hmac {
        inputs.extend(Carrier::header("date", DATE).add_to(attempt));
    }
    attempt.credentials.push(InventedCredential {
        plugin: auth.plugin.clone(),
        inputs,
        holder: ClientKind::Usual,
    });
    true
}

/// Lists the ways to send the credential. Those that the new configuration no longer accepts come
/// first, because they show which clients the change locks out.
fn rank_carriers(auth: &AuthPlugin, account: &ConsumerAccount) -> Vec<Carrier> {
    let still_accepted = list_carriers(auth, &auth.new_fields, account);
    let mut carriers = list_carriers(auth, &auth.fields, account);
    carriers.sort_by_key(|carrier| {
        still_accepted
            .iter()
            .any(|other| other.input == carrier.input)
    });
    carriers
}

/// The ways in which `auth` accepts the credential with these fields, the most usual first.
fn list_carriers(auth: &AuthPlugin, fields: &Value, account: &ConsumerAccount) -> Vec<Carrier> {
    match auth.mechanism {
        Mechanism::Key => list_key_carriers(fields, &account.secret),
        Mechanism::Jwt => list_jwt_carriers(fields, &write_jwt(auth, account, "HS256")),
        Mechanism::Oauth2 => {
            let name = fields["auth_header_name"].as_str().unwrap_or(AUTHORIZATION);
            let token = account.derive_token(auth);
            vec![Carrier::header(name, &format!("Bearer {token}"))]
        }
        Mechanism::Basic => {
            let pair = STANDARD.encode(format!("{}:{}", account.name, account.secret));
            list_authorizations(&format!("Basic {pair}"))
        }
        Mechanism::Hmac => {
            let signature =
                sign::<Hmac<Sha256>>(account.secret.as_bytes(), &format!("date: {DATE}"));
            list_authorizations(&format!(
                r#"hmac username="{}", algorithm="hmac-sha256", headers="date", signature="{}""#,
                account.name,
                STANDARD.encode(signature)
            ))
        }
    }
}

fn list_authorizations(value: &str) -> Vec<Carrier> {
    Vec::from(AUTHORIZATIONS.map(|name| Carrier::header(name, value)))
}

fn list_key_carriers(fields: &Value, key: &str) -> Vec<Carrier> {
    let mut carriers = Vec::new();
    for name in list_names(fields, "key_names", DEFAULT_KEY_NAME) {
        if fields["key_in_header"] != false {
            carriers.push(Carrier::header(name, key));
        }
        if fields["key_in_query"] != false {
            carriers.push(Carrier::new(PluginInput::Argument(name.into()), key));
        }
        if fields["key_in_body"] == true {
            carriers.push(Carrier::new(PluginInput::BodyField(name.into()), key));
        }
    }
    carriers
}

fn list_jwt_carriers(fields: &Value, token: &str) -> Vec<Carrier> {
    let mut carriers = Vec::new();
    for name in list_names(fields, "header_names", AUTHORIZATION) {
        carriers.push(Carrier::header(name, &format!("Bearer {token}")));
    }
    for name in row::texts(&fields["cookie_names"]) {
        carriers.push(Carrier::new(PluginInput::Cookie(name.into()), token));
    }
    for name in list_names(fields, "uri_param_names", "jwt") {
        carriers.push(Carrier::new(PluginInput::Argument(name.into()), token));
    }
    carriers
}

/// Only an absent list has Kong's default. An empty one turns that way off.
fn list_names<'a>(fields: &'a Value, list: &str, default: &'a str) -> Vec<&'a str> {
    fields.get(list).map_or_else(|| vec![default], row::texts)
}

/// `algorithm` is HS256, HS384 or HS512.
pub fn write_jwt(auth: &AuthPlugin, account: &ConsumerAccount, algorithm: &str) -> String {
    let fields = &auth.fields;
    let mut header = json!({"alg": algorithm, "typ": "JWT", "kid": account.name});
    let mut claims = json!({
        "iss": account.name,
        "sub": account.name,
        "iat": CREATED_AT,
        "nbf": CREATED_AT,
        "exp": CREATED_AT + LIFETIME,
    });
    claims[read_key_claim(fields)] = json!(account.name);

    // Omit the claims that only the new configuration demands: real clients' tokens may lack them.
    let mut newly_demanded = list_demanded_claims(&auth.new_fields);
    newly_demanded.retain(|claim| !list_demanded_claims(fields).contains(claim));
    row::remove_fields(&mut header, &newly_demanded);
    row::remove_fields(&mut claims, &newly_demanded);

    let key = if fields["secret_is_base64"] == true {
        STANDARD.decode(&account.secret).unwrap_or_default()
    } else {
        account.secret.clone().into_bytes()
    };
    let parts = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
    let content = parts.join(".");
    let signature = match algorithm {
        "HS384" => sign::<Hmac<Sha384>>(&key, &content),
        "HS512" => sign::<Hmac<Sha512>>(&key, &content),
        _ => sign::<Hmac<Sha256>>(&key, &content),
    };
    format!("{content}.{}", URL_SAFE_NO_PAD.encode(signature))
}

fn list_demanded_claims(fields: &Value) -> Vec<&str> {
    let mut claims = row::texts(&fields["claims_to_verify"]);
    claims.push(read_key_claim(fields));
    claims
}

fn sign<M: Mac + KeyInit>(key: &[u8], text: &str) -> Vec<u8> {
    // HMAC takes a key of any length, so this never fails.
    M::new_from_slice(key)
        .map(|mac| mac.chain_update(text).finalize().into_bytes().to_vec())
        .unwrap_or_default()
}
