//! The endpoints at which a node describes itself: `GET /`, `/status` and `/plugins/enabled`.
//!
//! The answers depend on the version of Kong that the stand-in simulates. Figures that it does not
//! measure, such as timers and memory, are fixed. Log lines copy those of a real Kong.

use std::rc::Rc;

use serde_json::{Map, Value, json};

use super::{Answer, log_context};
use crate::kong::db::ApiError;
use crate::kong::exchange::Incoming;
use crate::kong::lua::host::hostname;
use crate::kong::node::WorkerState;
use crate::kong::{log, plugin_servers, version};

/// Kong's shared dictionaries: name, capacity in MiB, used MiB. The stand-in reports fixed figures.
const SHARED_DICTS: [(&str, &str, &str); 11] = [
    ("kong", "5.00", "0.04"),
    ("kong_locks", "8.00", "0.06"),
    ("kong_healthchecks", "5.00", "0.04"),
    ("kong_cluster_events", "5.00", "0.04"),
    ("kong_rate_limiting_counters", "12.00", "0.08"),
    ("kong_core_db_cache", "128.00", "0.76"),
    ("kong_core_db_cache_miss", "12.00", "0.08"),
    ("kong_db_cache", "128.00", "0.76"),
    ("kong_db_cache_miss", "12.00", "0.08"),
    ("kong_secrets", "5.00", "0.04"),
    ("prometheus_metrics", "5.00", "0.04"),
];

/// Answers `DELETE /cache`. Unlike in Kong, each worker has its own cache, and a reload empties it.
pub fn purge_cache(worker: &Rc<WorkerState>) -> Answer {
    let purge = worker.engine.lua().load("kong.cache:purge()").exec();
    purge.map_err(|_| ApiError::unexpected())?;
    Ok((204, Value::Null))
}

/// Answers `GET /` with the fields that the simulated version of Kong has.
pub fn root(worker: &Rc<WorkerState>, request: &Incoming) -> Answer {
    let host = worker.engine.host();
    if hits_plugin_server_bug(worker) {
        return Err(ApiError::unexpected());
    }

    let available = available_on_server(worker)?;
    let workers = worker_pids(worker, request);
    let data = worker.store().read()?;
    let mut body = json!({
        "plugins": {"available_on_server": available, "enabled_in_cluster": data.plugin_names()},
        "hostname": hostname(), "version": version::simulated().to_string(),
        "tagline": "Welcome to kong", "lua_version": "LuaJIT 2.1-20231117",
    });
    if version::is_at_least(0, 6, 0) {
        body["timers"] = json!({"pending": 1, "running": 641});
        body["configuration"] = host.conf_json.clone();
    }
    if version::is_at_least(0, 11, 0) {
        body["node_id"] = json!(host.node_id);
    }
    add_pids(&mut body, worker.master_pid, &workers);
    if version::is_at_least(3, 6, 0) {
        body["edition"] = json!("community");
    }
    Ok((200, body))
}

/// Whether `GET /` fails by a bug of Kong 3.9: the first worker, which runs the plugin servers,
/// tries to encode a server's process as part of the configuration.
fn hits_plugin_server_bug(worker: &WorkerState) -> bool {
    let host = worker.engine.host();
    let is_first_worker = host.worker_id.get() == Some(0);
    version::is_at_least(3, 9, 0)
        && is_first_worker
        && plugin_servers::has_start_command(&host.conf)
}

fn add_pids(body: &mut Value, master: i32, workers: &[u64]) {
    if version::is_at_least(2, 3, 3) {
        let mut pids = Map::new();
        if !workers.is_empty() {
            pids.insert("workers".to_owned(), json!(workers));
        }
        pids.insert("master".to_owned(), json!(master));
        body["pids"] = json!(pids);
    } else if version::is_at_least(0, 10, 0) {
        // These versions show their workers' pids only in the keys of the random seeds.
        let seeds: Map<String, Value> = workers
            .iter()
            .map(|pid| (format!("pid: {pid}"), json!(pid)))
            .collect();
        body["prng_seeds"] = json!(seeds);
    }
}

/// The loaded plugins: a list of names before Kong 0.9, then a map, and since 3.0 with versions.
fn available_on_server(worker: &WorkerState) -> Result<Value, ApiError> {
    let plugins = worker
        .engine
        .loaded_plugins()
        .map_err(|_| ApiError::unexpected())?;
    if !version::is_at_least(0, 9, 0) {
        return Ok(plugins.into_iter().map(|plugin| plugin.name).collect());
    }

    let mut by_name = Map::new();
    for plugin in plugins {
        // Lua has only floats, but since 3.0 Kong loads only a plugin with a whole PRIORITY.
        #[allow(clippy::cast_possible_truncation)]
        let priority = plugin.priority as i64;
        let details = if version::is_at_least(3, 0, 0) {
            json!({"version": plugin.version, "priority": priority})
        } else {
            json!(true)
        };
        by_name.insert(plugin.name, details);
    }
    Ok(Value::Object(by_name))
}

/// Reads the workers' pids from shared memory. A failed reload erases them, which Kong logs here.
fn worker_pids(worker: &WorkerState, request: &Incoming) -> Vec<u64> {
    let mut pids = Vec::new();
    for number in 0..worker.worker_count {
        match worker.shared.worker_pid(number) {
            Some(pid) => pids.push(pid),
            // Older versions have no field `pids`, so they log no error about a missing pid.
            None if !version::is_at_least(2, 3, 3) => {}
            None => log::write(
                "error",
                &format!(
                    "*2 [lua] kong.lua:102: fn(): could not get worker process id for worker \
                     #{number}: not found{}",
                    log_context(request)
                ),
            ),
        }
    }
    pids
}

/// Answers `GET /plugins/enabled` with the names of the loaded plugins.
pub fn enabled(worker: &Rc<WorkerState>) -> Answer {
    let plugins = worker
        .engine
        .loaded_plugins()
        .map_err(|_| ApiError::unexpected())?;
    let names: Vec<String> = plugins.into_iter().map(|plugin| plugin.name).collect();
    Ok((200, json!({"enabled_plugins": names})))
}

/// Answers `GET /status` with memory, connections, and the state of the datastore.
pub fn status(worker: &Rc<WorkerState>) -> Value {
    let dicts: Map<String, Value> = SHARED_DICTS
        .into_iter()
        .map(|(name, capacity, used)| {
            let usage = json!({
                "allocated_slabs": format!("{used} MiB"),
                "capacity": format!("{capacity} MiB"),
            });
            (name.to_owned(), usage)
        })
        .collect();
    let vms: Vec<Value> = (0..worker.worker_count)
        .filter_map(|number| worker.shared.worker_pid(number))
        .map(|pid| json!({"pid": pid, "http_allocated_gc": "51.55 MiB"}))
        .collect();
    let (total, active) = worker.shared.requests();
    let mut answer = json!({
        "memory": {"lua_shared_dicts": dicts, "workers_lua_vms": vms},
        "server": {
            "connections_writing": active,
            "connections_waiting": 0,
            "total_requests": total,
            "connections_accepted": total,
            "connections_handled": total,
            "connections_active": active,
            "connections_reading": 0,
        },
    });
    if worker.store().is_database() {
        answer["database"] = json!({"reachable": worker.store().is_reachable()});
    } else {
        let hash = worker
            .store()
            .read()
            .map(|data| data.hash.clone())
            .unwrap_or_default();
        answer["configuration_hash"] = json!(hash);
    }
    answer
}
