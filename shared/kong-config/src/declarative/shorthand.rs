//! What Kong does to the entities of a file beyond the defaults that its schemas show.

use serde_json::{Map, Value, json};

type Fields = Map<String, Value>;

/// Gives `written` the form in which Kong stores it. `loaded` is the entity that it is compared with.
pub(super) fn expand(kind: &str, written: &mut Fields, loaded: &Fields, old_format: bool) {
    let stored = match kind {
        "services" => written.remove("url").and_then(|url| address(url.as_str()?)),
        "routes" => Some(route(written, old_format)),
        "targets" => text(written, "target").map(|target| match host_and_port(target) {
            (host, None) => json!({ "target": format!("{host}:8000") }),
            _ => Value::Null,
        }),
        "upstreams" => Some(algorithm(written)),
        "basicauth_credentials" => password(written, loaded),
        // The salt is random, so the secret cannot be compared.
        "oauth2_credentials" if written.get("hash_secret") == Some(&Value::Bool(true)) => {
            Some(json!({ "client_secret": loaded.get("client_secret") }))
        }
        _ => None,
    };

    // Versions of Kong differ in which of these they do.
    for (key, value) in stored
        .as_ref()
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
    {
        if written
            .get(key)
            .is_none_or(|given| kind == "services" || Some(given) != loaded.get(key))
        {
            written.insert(key.clone(), value.clone());
        }
    }
}

fn text<'a>(fields: &'a Fields, key: &str) -> Option<&'a str> {
    fields.get(key)?.as_str()
}

fn address(url: &str) -> Option<Value> {
    let (protocol, rest) = url.split(['?', '#']).next()?.split_once("://")?;
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let (host, port) = host_and_port(authority.rsplit('@').next()?);
    let port = port.unwrap_or(if protocol == "https" { 443 } else { 80 });
    let path = Some(path).filter(|path| !path.is_empty());
    Some(
        json!({"protocol": protocol, "host": host.trim_matches(['[', ']']), "port": port, "path": path}),
    )
}

fn host_and_port(authority: &str) -> (&str, Option<u16>) {
    let split = authority
        .rsplit_once(':')
        .and_then(|(host, port)| Some((host, Some(port.parse().ok()?))));
    split.unwrap_or((authority, None))
}

fn route(written: &Fields, old_format: bool) -> Value {
    let texts = |key| {
        written
            .get(key)
            .and_then(Value::as_array)
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
    };
    let mut stored = Value::Null;
    if texts("protocols").any(|protocol| protocol.starts_with("grpc")) {
        stored["strip_path"] = false.into();
    }
    if old_format {
        // Since 3.0, a regular expression begins with `~`.
        let is_plain = |path: &str| {
            path.chars()
                .all(|c| c.is_ascii_alphanumeric() || ".-_~/%".contains(c))
        };
        let marked = |path: &str| {
            if is_plain(path) {
                path.to_owned()
            } else {
                format!("~{path}")
            }
        };
        stored["paths"] = texts("paths").map(marked).collect();
    }
    stored
}

/// `algorithm` and `hash_on` overwrite each other.
fn algorithm(written: &Fields) -> Value {
    match (text(written, "algorithm"), text(written, "hash_on")) {
        (Some("least-connections" | "latency"), _) => json!({"hash_on": "none"}),
        (_, None | Some("none")) => json!({"algorithm": "round-robin"}),
        (_, Some(_)) => json!({"algorithm": "consistent-hashing"}),
    }
}

/// Kong stores a hash, salted with the id of the consumer.
fn password(written: &Fields, loaded: &Fields) -> Option<Value> {
    let salted = [text(written, "password")?, text(loaded, "consumer")?].concat();
    Some(json!({ "password": sha1_smol::Sha1::from(salted).digest().to_string() }))
}
