//! The control plane, which has the database.

use std::rc::Rc;
use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::{Map, Value, json};

use super::{Hello, loaded};
use crate::kong::db::{ApiError, Data, KINDS, PageQuery};
use crate::kong::nginx::Incoming;
use crate::kong::node::Node;
use crate::kong::{encoding, log};

/// The table of data planes. It is not part of the configuration.
const TABLE: &str = "clustering_data_planes";

/// How long a data plane's row may be out of date, in seconds; Kong refreshes it with each ping.
const PING: u64 = 30;

/// How long Kong keeps the row of a data plane that is gone, in seconds.
const KEPT: u64 = 1_209_600;

/// When the certificates of data planes expire. The stand-in does not read them.
const CERTIFICATE_ENDS: u64 = 4_102_444_800;

fn now() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map(|since| since.as_secs())
        .unwrap_or_default()
}

/// Answers a data plane. It gets the configuration only if it does not have it yet and can run it.
pub fn outlet(node: &Rc<Node>, request: &Incoming) -> Result<Option<String>, ApiError> {
    let hello: Hello = serde_json::from_slice(&request.body).map_err(|_| ApiError {
        status: 400,
        body: json!({"message": "unknown data plane"}),
    })?;
    let data = node.store().read()?;
    let mut exported = export(&data);
    // Kong exports an entity as it reads it, in the shape of the loaded schema.
    if let Some(Value::Array(plugins)) = exported.get_mut("plugins") {
        let read = node.engine.read("plugins", std::mem::take(plugins));
        *plugins = read.map_err(|error| ApiError {
            status: 500,
            body: json!({"message": error.to_string()}),
        })?;
    }
    let text = exported.to_string();
    let refusal = incompatible(node, &exported, &hello);
    let status = refusal.as_ref().map_or("normal", |(status, _)| status);
    let ip = request.peer.ip().to_string();
    let seen = now();
    let known = data
        .entities
        .get(TABLE)
        .and_then(|rows| rows.get(&hello.id));
    let same = known.is_some_and(|row| {
        row["config_hash"] == hello.config_hash
            && row["sync_status"] == status
            && row["last_seen"]
                .as_u64()
                .is_some_and(|last| seen < last + PING)
    });
    if !same {
        if let Some((_, why)) = &refusal {
            log::write(
                "warn",
                &format!(
                    "*1293 [lua] control_plane.lua:439: [clustering] unable to send updated configuration to data plane: \
                     {why} [id: {}, host: {}, ip: {ip}, version: {}], client: {ip}, server: kong_cluster_listener",
                    hello.id, hello.hostname, hello.version
                ),
            );
        }
        let row = json!({
            "id": hello.id, "ip": ip, "hostname": hello.hostname, "version": hello.version, "labels": hello.labels,
            "config_hash": hello.config_hash, "sync_status": status, "last_seen": seen, "updated_at": seen,
            "rpc_capabilities": [], "cert_details": {"expiry_timestamp": CERTIFICATE_ENDS},
        });
        node.store()
            .write(|data: &mut Data| -> Result<(), ApiError> {
                data.entities
                    .entry(TABLE.to_owned())
                    .or_default()
                    .insert(hello.id.clone(), row);
                Ok(())
            })?;
    }
    let new = encoding::md5(text.as_bytes()) != hello.config_hash;
    Ok((refusal.is_none() && new).then_some(text))
}

/// `GET /clustering/data-planes`.
pub fn data_planes(node: &Rc<Node>, query: &PageQuery) -> Result<(u16, Value), ApiError> {
    if node.engine.host().conf.text("role") != "control_plane" {
        let message = "this endpoint is only available when Kong is configured to run as Control Plane for the cluster";
        return Err(ApiError {
            status: 400,
            body: json!({"message": message}),
        });
    }
    let mut page = node.store().read()?.page(TABLE, None, query)?;
    for row in &mut page.data {
        // Kong forgets a data plane after this time.
        let last = row["last_seen"].as_u64().unwrap_or_default();
        row["ttl"] = json!((last + KEPT).saturating_sub(now()));
    }
    Ok((200, page.answer("/clustering/data-planes", Some(query))))
}

/// The configuration for data planes: without disabled entities and those that depend on a disabled service.
fn export(data: &Data) -> Value {
    let disabled = |row: &Value| row["enabled"] == false;
    let gone: Vec<&Value> = data
        .all("services")
        .filter(|row| disabled(row))
        .map(|row| &row["id"])
        .collect();
    let routeless: Vec<&Value> = data
        .all("routes")
        .filter(|row| gone.contains(&&row["service"]["id"]))
        .map(|row| &row["id"])
        .collect();
    let kept = |kind: &str, row: &&Value| match kind {
        "services" => !disabled(row),
        "routes" => !routeless.contains(&&row["id"]),
        "plugins" => {
            !disabled(row)
                && !gone.contains(&&row["service"]["id"])
                && !routeless.contains(&&row["route"]["id"])
        }
        _ => true,
    };
    let mut root = Map::new();
    root.insert("_format_version".to_owned(), json!("3.0"));
    for kind in KINDS {
        root.insert(
            kind.to_owned(),
            data.all(kind)
                .filter(|row| kept(kind, row))
                .cloned()
                .collect(),
        );
    }
    Value::Object(root)
}

/// Why a data plane must not get the configuration: Kong's status and message.
fn incompatible(node: &Node, exported: &Value, theirs: &Hello) -> Option<(&'static str, String)> {
    let ours = loaded(node)?;
    exported["plugins"].as_array()?.iter().find_map(|row| {
        let name = row["name"].as_str()?;
        let version = ours.get(name)?;
        let Some(other) = theirs.plugins.get(name) else {
            let why = format!("configured {name} plugin {version} is missing from data plane");
            return Some(("plugin_set_incompatible", why));
        };
        let (major, minor) = major_minor(version)?;
        let (their_major, their_minor) = major_minor(other)?;
        (major != their_major || minor < their_minor).then(|| {
            let why = format!(
                "configured data plane {name} plugin version {other} is different to control plane plugin version {version}"
            );
            ("plugin_version_incompatible", why)
        })
    })
}

fn major_minor(version: &str) -> Option<(u64, u64)> {
    let mut parts = version.split('.').map(str::parse);
    Some((parts.next()?.ok()?, parts.next()?.ok()?))
}
