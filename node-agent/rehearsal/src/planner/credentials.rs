//! Finds the stored credentials that a probe presents to Kong's own auth plugins. The rehearsal's
//! Kongs get no other real credentials.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use kctl_protocol::probe::Probe;
use kctl_router::entities::{EntityKind, Query, row, stop_if};
use kctl_router::matching::draft::{Draft, RequestField, Scheme};
use kctl_router::matching::route::MatchableRoute;
use serde_json::Value;

use super::gaps::GapReason;
use super::lookup::Lookup;

/// A lookup by key would write the key to the Admin API's access log. So the planner scans the
/// keys, and gives up after so many.
pub const MAX_SCANNED_KEYS: usize = 20_000;
/// The default of `key_names` in Kong's plugin `key-auth`.
pub const DEFAULT_KEY_NAME: &str = "apikey";
/// The default of `key_claim_name` in Kong's plugin `jwt`.
const DEFAULT_KEY_CLAIM: &str = "iss";

/// A credential as Kong stores it.
pub struct Credential {
    pub kind: EntityKind,
    pub row: Value,
}

impl Credential {
    pub fn consumer_id(&self) -> Option<&str> {
        row::parent(&self.row, "consumer")
    }
}

/// Finds the credentials that the auth plugins of `routes` would look up for `probe`.
///
/// # Errors
/// The reason why the probe cannot be rehearsed. It lacks Kong's error, which may quote a username.
pub async fn find(
    lookup: &Lookup<'_>,
    probe: &Probe,
    routes: &[MatchableRoute],
) -> Result<Vec<Credential>, GapReason> {
    let mut credentials = Vec::new();
    for (kind, key) in list_presented_keys(lookup, probe, routes) {
        let row = match kind {
            EntityKind::KeyAuths => scan_for_key(lookup, &key).await?,
            _ => lookup
                .get(kind, &key)
                .await
                .map_err(|_| GapReason::UnreadableCredentials)?,
        };
        credentials.extend(row.map(|row| Credential { kind, row }));
    }
    Ok(credentials)
}

/// Lists the keys and usernames that the auth plugins of `routes` would read from `probe`.
fn list_presented_keys(
    lookup: &Lookup<'_>,
    probe: &Probe,
    routes: &[MatchableRoute],
) -> BTreeSet<(EntityKind, String)> {
    // Only the headers and the query are read, so the scheme does not matter.
    let request = Draft::from_probe(probe, Scheme::Http);
    let mut all_keys = BTreeSet::new();
    for route in routes {
        for config in lookup.catalog.matching(&route.scope()) {
            let fields = &config.parse_fields();
            if let Some(kind) = guess_kind(&config.plugin, fields) {
                let keys = list_keys(kind, fields, &request);
                all_keys.extend(keys.into_iter().map(|key| (kind, key)));
            }
        }
    }
    all_keys
}

async fn scan_for_key(lookup: &Lookup<'_>, key: &str) -> Result<Option<Value>, GapReason> {
    let mut matching_row = None;
    let mut row_count = 0;
    let mut check = |row: Value| {
        row_count += 1;
        matching_row = (row["key"] == key).then_some(row);
        stop_if(matching_row.is_some() || row_count == MAX_SCANNED_KEYS)
    };
    lookup
        .source
        .scan(Query::All(EntityKind::KeyAuths), &mut check)
        .await
        .map_err(|_| GapReason::UnreadableCredentials)?;
    if matching_row.is_none() && row_count == MAX_SCANNED_KEYS {
        return Err(GapReason::ManyKeys);
    }
    Ok(matching_row)
}

/// Guesses which kind of credential a plugin checks. A fork of a bundled plugin usually keeps a
/// part of its name, or the fields of its configuration.
pub fn guess_kind(plugin: &str, fields: &Value) -> Option<EntityKind> {
    if plugin.contains("key-auth") || fields["key_names"].is_array() {
        Some(EntityKind::KeyAuths)
    } else if plugin.contains("basic-auth") {
        Some(EntityKind::BasicAuths)
    } else if plugin.contains("hmac-auth") {
        Some(EntityKind::HmacAuths)
    } else if plugin.contains("jwt") {
        Some(EntityKind::Jwts)
    } else {
        None
    }
}

/// The keys or usernames in `request` by which a plugin with these fields finds a credential.
fn list_keys(kind: EntityKind, fields: &Value, request: &Draft) -> Vec<String> {
    let values = request
        .headers
        .iter()
        .chain(&request.query)
        .map(|(_, value)| value.as_str());
    match kind {
        EntityKind::KeyAuths => list_api_keys(fields, request),
        EntityKind::BasicAuths => values.filter_map(basic_username).collect(),
        EntityKind::HmacAuths => values.filter_map(hmac_username).collect(),
        EntityKind::Jwts => {
            let claim = read_key_claim(fields);
            // A token may follow `Bearer`, or be one of several cookies.
            let words = values.flat_map(|value| value.split([' ', ';', '=']));
            words.filter_map(|word| jwt_claim(word, claim)).collect()
        }
        _ => Vec::new(),
    }
}

fn list_api_keys(fields: &Value, request: &Draft) -> Vec<String> {
    let mut names = row::texts(&fields["key_names"]);
    if names.is_empty() {
        names.push(DEFAULT_KEY_NAME);
    }
    let places = names.into_iter().flat_map(|name| {
        [
            RequestField::Header(name.to_lowercase()),
            RequestField::Query(name.into()),
        ]
    });
    places
        .flat_map(|field| request.values(&field))
        .map(str::to_owned)
        .collect()
}

/// The `alice` of `Basic YWxpY2U6cHc=`, which encodes `alice:pw`.
fn basic_username(header: &str) -> Option<String> {
    let (_, encoded) = header
        .split_once(' ')
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic"))?;
    let decoded = STANDARD_NO_PAD
        .decode(encoded.trim().trim_end_matches('='))
        .ok()?;
    let (username, _) = str::from_utf8(&decoded).ok()?.split_once(':')?;
    Some(username.to_owned())
}

/// The `alice` of `hmac username="alice", algorithm=…`.
fn hmac_username(header: &str) -> Option<String> {
    let (_, rest) = header.split_once("username=\"")?;
    let (username, _) = rest.split_once('"')?;
    Some(username.to_owned())
}

/// Kong looks for the claim in the payload, and then in the token's header.
fn jwt_claim(token: &str, claim: &str) -> Option<String> {
    let mut parts = token.split('.');
    let header = parts.next()?;
    let payload = parts.next()?;
    [payload, header].into_iter().find_map(|part| {
        let claims: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok()?;
        claims[claim].as_str().map(str::to_owned)
    })
}

/// The claim that has the key of the credential, for a plugin `jwt` with these fields.
pub fn read_key_claim(fields: &Value) -> &str {
    fields["key_claim_name"]
        .as_str()
        .unwrap_or(DEFAULT_KEY_CLAIM)
}
