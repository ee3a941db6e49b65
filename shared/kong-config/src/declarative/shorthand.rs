//! Repeats the rewrites that Kong applies when it loads an entity, so that they do not count as
//! differences. For example, Kong splits a service's `url`, and hashes a password.
//!
//! Kong's schemas do not show these rules. Each function returns the fields that Kong would store.

use serde_json::{Map, Value, json};

type Fields = Map<String, Value>;

const DEFAULT_TARGET_PORT: u16 = 8000;

/// Gives `written`, an entity of a declarative file, the form in which Kong stores it. `loaded` is
/// the entity in the running Kong that it is compared with. `old_format` is true for a file whose
/// `_format_version` is below 3.0.
pub(super) fn expand(kind: &str, written: &mut Fields, loaded: &Fields, old_format: bool) {
    let stored = match kind {
        "services" => written
            .remove("url")
            .and_then(|url| split_url(url.as_str()?)),
        "routes" => Some(rewrite_route(written, old_format)),
        "targets" => text(written, "target").and_then(add_default_port),
        "upstreams" => Some(resolve_algorithm(written)),
        "basicauth_credentials" => hash_password(written, loaded),
        // The salt is random, so the secret cannot be compared.
        "oauth2_credentials" if written.get("hash_secret") == Some(&Value::Bool(true)) => {
            Some(json!({ "client_secret": loaded.get("client_secret") }))
        }
        _ => None,
    };

    let Some(Value::Object(stored)) = stored else {
        return;
    };
    // A service's `url` always overrides its other fields.
    if kind == "services" {
        return written.extend(stored);
    }
    for (key, value) in stored {
        // Not every version of Kong makes each rewrite. If the running Kong has the value exactly
        // as the file writes it, that Kong has made none.
        let kong_kept_it = written.contains_key(&key) && written.get(&key) == loaded.get(&key);
        if !kong_kept_it {
            written.insert(key, value);
        }
    }
}

fn text<'a>(fields: &'a Fields, key: &str) -> Option<&'a str> {
    fields.get(key)?.as_str()
}

fn add_default_port(target: &str) -> Option<Value> {
    match split_port(target) {
        (host, None) => Some(json!({ "target": format!("{host}:{DEFAULT_TARGET_PORT}") })),
        (_, Some(_)) => None,
    }
}

/// Splits a service's `url` into four fields. Drops its credentials, query and fragment.
fn split_url(url: &str) -> Option<Value> {
    let (protocol, rest) = url.split(['?', '#']).next()?.split_once("://")?;
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let (host, port) = split_port(authority.rsplit('@').next()?);
    let port = port.unwrap_or(if protocol == "https" { 443 } else { 80 });
    let path = Some(path).filter(|path| !path.is_empty());
    // An IPv6 address loses its brackets.
    let host = host.trim_matches(['[', ']']);
    Some(json!({"protocol": protocol, "host": host, "port": port, "path": path}))
}

fn split_port(authority: &str) -> (&str, Option<u16>) {
    if let Some((host, port)) = authority.rsplit_once(':')
        && let Ok(port) = port.parse()
    {
        return (host, Some(port));
    }
    (authority, None)
}

/// A gRPC route does not strip its path, and the paths of an old format are migrated.
fn rewrite_route(written: &Fields, old_format: bool) -> Value {
    let texts = |key| {
        written
            .get(key)
            .and_then(Value::as_array)
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
    };
    let mut stored = json!({});
    if texts("protocols").any(|protocol| protocol.starts_with("grpc")) {
        stored["strip_path"] = false.into();
    }
    if old_format {
        stored["paths"] = texts("paths").map(migrate_path).collect();
    }
    stored
}

/// Since 3.0, a regular expression begins with `~`. In older formats, its characters identify it.
fn migrate_path(path: &str) -> String {
    let is_plain = path
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || ".-_~/%".contains(c));
    if is_plain {
        path.to_owned()
    } else {
        format!("~{path}")
    }
}

/// `algorithm` and `hash_on` overwrite each other.
fn resolve_algorithm(written: &Fields) -> Value {
    match (text(written, "algorithm"), text(written, "hash_on")) {
        (Some("least-connections" | "latency"), _) => json!({"hash_on": "none"}),
        (_, None | Some("none")) => json!({"algorithm": "round-robin"}),
        (_, Some(_)) => json!({"algorithm": "consistent-hashing"}),
    }
}

/// Kong stores a hash, salted with the id of the consumer.
fn hash_password(written: &Fields, loaded: &Fields) -> Option<Value> {
    let salted = [text(written, "password")?, text(loaded, "consumer")?].concat();
    Some(json!({ "password": sha1_smol::Sha1::from(salted).digest().to_string() }))
}
