//! The control plane's side of Kong's hybrid mode.
//!
//! For each poll of a data plane, it exports the configuration from the database, checks that the
//! data plane has compatible plugins, and records the result for `/clustering/data-planes`.
//!
//! A poll carries a [`Hello`]: the data plane's identity, its plugins, and the hash of its
//! configuration. Log lines copy those of a real Kong, including its Lua positions.

use std::rc::Rc;
use std::time::UNIX_EPOCH;

use serde_json::{Map, Value, json};

use super::{Hello, plugin_versions};
use crate::kong::db::{ApiError, Data, KINDS, PageQuery};
use crate::kong::exchange::Incoming;
use crate::kong::node::WorkerState;
use crate::kong::{encoding, log};

/// The table of data planes. It is not part of the configuration.
const TABLE: &str = "clustering_data_planes";

/// How long a data plane's row may be out of date, in seconds; Kong refreshes it with each ping.
const PING_INTERVAL_SECS: u64 = 30;

/// How long Kong keeps the row of a data plane that is gone, in seconds.
const ROW_TTL_SECS: u64 = 1_209_600;

/// When the certificates of data planes expire. The stand-in does not read them.
const CERTIFICATE_EXPIRY: u64 = 4_102_444_800;

/// Why a data plane must not get the configuration.
struct Incompatibility {
    /// Kong's value for the data plane's `sync_status`.
    status: &'static str,
    reason: String,
}

fn unix_time() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// Answers a data plane. It gets the configuration only if it does not have it yet and can run it.
pub fn answer_poll(
    worker: &Rc<WorkerState>,
    request: &Incoming,
) -> Result<Option<String>, ApiError> {
    let hello: Hello = serde_json::from_slice(&request.body)
        .map_err(|_| ApiError::plain(400, "unknown data plane"))?;

    let data = worker.store().read()?;
    let mut config = export(&data);
    // A plugin's schema may have changed since its entities were stored.
    if let Some(Value::Array(plugins)) = config.get_mut("plugins") {
        let stored = std::mem::take(plugins);
        let converted = worker.engine.apply_current_schemas("plugins", stored);
        *plugins = converted.map_err(|error| ApiError::plain(500, &error.to_string()))?;
    }
    let text = config.to_string();

    let incompatibility = find_incompatibility(worker, &config, &hello);
    let ip = request.peer.ip().to_string();
    record_data_plane(worker, &data, &hello, &ip, incompatibility.as_ref())?;

    let is_up_to_date = encoding::md5(text.as_bytes()) == hello.config_hash;
    if incompatibility.is_some() || is_up_to_date {
        return Ok(None);
    }
    Ok(Some(text))
}

/// Updates the row of a data plane, and logs its incompatibility. Does nothing while the row is
/// current, because data planes poll several times a second.
fn record_data_plane(
    worker: &WorkerState,
    data: &Data,
    hello: &Hello,
    ip: &str,
    incompatibility: Option<&Incompatibility>,
) -> Result<(), ApiError> {
    let status = incompatibility.map_or("normal", |incompatibility| incompatibility.status);
    let now = unix_time();
    let stored_row = data
        .entities
        .get(TABLE)
        .and_then(|rows| rows.get(&hello.id));
    if stored_row.is_some_and(|row| is_row_current(row, hello, status, now)) {
        return Ok(());
    }

    if let Some(Incompatibility { reason, .. }) = incompatibility {
        log_incompatibility(hello, ip, reason);
    }

    let row = json!({
        "id": hello.id,
        "ip": ip,
        "hostname": hello.hostname,
        "version": hello.version,
        "labels": hello.labels,
        "config_hash": hello.config_hash,
        "sync_status": status,
        "last_seen": now,
        "updated_at": now,
        "rpc_capabilities": [],
        "cert_details": {"expiry_timestamp": CERTIFICATE_EXPIRY},
    });
    worker.store().write(|data| {
        let rows = data.entities.entry(TABLE.to_owned()).or_default();
        rows.insert(hello.id.clone(), row);
        Ok(())
    })
}

/// Whether the row has the data plane's present state, and is too recent to need a refresh.
fn is_row_current(row: &Value, hello: &Hello, status: &str, now: u64) -> bool {
    let Some(last_seen) = row["last_seen"].as_u64() else {
        return false;
    };
    let is_unchanged = row["config_hash"] == hello.config_hash && row["sync_status"] == status;
    is_unchanged && now < last_seen + PING_INTERVAL_SECS
}

fn log_incompatibility(hello: &Hello, ip: &str, reason: &str) {
    log::write(
        "warn",
        &format!(
            "*1293 [lua] control_plane.lua:439: [clustering] unable to send updated \
             configuration to data plane: {reason} [id: {}, host: {}, ip: {ip}, version: {}], \
             client: {ip}, server: kong_cluster_listener",
            hello.id, hello.hostname, hello.version
        ),
    );
}

/// `GET /clustering/data-planes`.
pub fn data_planes(worker: &Rc<WorkerState>, query: &PageQuery) -> Result<(u16, Value), ApiError> {
    if worker.conf().text("role") != "control_plane" {
        let message = "this endpoint is only available when Kong is configured to run as Control \
                       Plane for the cluster";
        return Err(ApiError::plain(400, message));
    }
    let mut page = worker.store().read()?.page(TABLE, None, query)?;
    for row in &mut page.data {
        // Kong forgets a data plane after this time.
        let last = row["last_seen"].as_u64().unwrap_or_default();
        row["ttl"] = json!((last + ROW_TTL_SECS).saturating_sub(unix_time()));
    }
    Ok((200, page.answer("/clustering/data-planes", Some(query))))
}

/// The configuration for data planes: without disabled entities and those that depend on a disabled
/// service.
fn export(data: &Data) -> Value {
    let mut root = Map::new();
    root.insert("_format_version".to_owned(), json!("3.0"));
    for kind in KINDS {
        root.insert(
            kind.to_owned(),
            data.all(kind)
                .filter(|entity| is_exported(data, kind, entity))
                .cloned()
                .collect(),
        );
    }
    Value::Object(root)
}

fn is_exported(data: &Data, kind: &str, entity: &Value) -> bool {
    match kind {
        "services" => !is_disabled(entity),
        "routes" => !has_disabled_service(data, entity),
        "plugins" => {
            let route = find_referenced(data, "routes", &entity["route"]);
            let is_route_exported = route.is_none_or(|route| is_exported(data, "routes", route));
            !is_disabled(entity) && !has_disabled_service(data, entity) && is_route_exported
        }
        _ => true,
    }
}

fn is_disabled(entity: &Value) -> bool {
    entity["enabled"] == false
}

fn has_disabled_service(data: &Data, entity: &Value) -> bool {
    find_referenced(data, "services", &entity["service"]).is_some_and(is_disabled)
}

/// The entity that a reference of the form `{"id": …}` names.
fn find_referenced<'a>(data: &'a Data, kind: &str, reference: &Value) -> Option<&'a Value> {
    let id = reference["id"].as_str()?;
    data.entities.get(kind)?.get(id)
}

/// Finds the first configured plugin that the data plane cannot run. Plugins that the control plane
/// has not loaded are not checked.
fn find_incompatibility(
    worker: &WorkerState,
    config: &Value,
    hello: &Hello,
) -> Option<Incompatibility> {
    let versions = plugin_versions(worker)?;
    config["plugins"].as_array()?.iter().find_map(|plugin| {
        let name = plugin["name"].as_str()?;
        let version = versions.get(name)?;
        compare_plugin(name, version, hello)
    })
}

/// Compares the control plane's `version` of a plugin with the data plane's. `None` if they fit.
fn compare_plugin(name: &str, version: &str, hello: &Hello) -> Option<Incompatibility> {
    match hello.plugins.get(name) {
        None => Some(Incompatibility {
            status: "plugin_set_incompatible",
            reason: format!("configured {name} plugin {version} is missing from data plane"),
        }),
        Some(remote_version) if is_compatible(version, remote_version) => None,
        Some(remote_version) => Some(Incompatibility {
            status: "plugin_version_incompatible",
            reason: format!(
                "configured data plane {name} plugin version {remote_version} is different to \
                 control plane plugin version {version}"
            ),
        }),
    }
}

/// A data plane needs the control plane's major version of a plugin, and no newer minor version.
fn is_compatible(version: &str, remote_version: &str) -> bool {
    match (major_minor(version), major_minor(remote_version)) {
        (Some((major, minor)), Some((remote_major, remote_minor))) => {
            remote_major == major && remote_minor <= minor
        }
        // A version that cannot be parsed counts as compatible.
        _ => true,
    }
}

fn major_minor(version: &str) -> Option<(u64, u64)> {
    let mut parts = version.split('.').map(str::parse);
    Some((parts.next()?.ok()?, parts.next()?.ok()?))
}
