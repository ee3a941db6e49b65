//! An everyday gateway: 30 routes in six services, consumers with keys, and Kong's default log.
//!
//! The custom [`PLUGIN`] has a configuration on four services. It checks the keys of the service
//! [`PARTNERS`], and `key-auth` checks them on all others. [`traffic`] has the clients.

pub mod traffic;

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::kong_nodes::create_entity;
use crate::rocks::WebServer;
use crate::{Cluster, plugins};

pub const PLUGIN: &str = "moody";
pub const PARTNERS: &str = "partners";
/// From the busiest to the quietest.
pub const SERVICES: [&str; 6] = ["catalog", "search", "orders", "users", "billing", PARTNERS];
const SERVICES_WITH_PLUGIN: [&str; 4] = ["catalog", "orders", "billing", PARTNERS];
pub const ROUTES_PER_SERVICE: usize = 5;
/// One for each consumer.
pub const KEYS: [&str; 3] = ["opensesame-0", "opensesame-1", "opensesame-2"];
pub const WRONG_KEY: &str = "expired";
/// The code of a healthy release, for [`write_release`].
pub const CHECKS_KEY: &str =
    "if key:sub(1, 10) ~= 'opensesame' then return kong.response.exit(401) end";

/// Creates the entities and installs release 1.0.0 of the plugin. Returns the upstream.
pub fn set_up(cluster: &Cluster) -> WebServer {
    let upstream = WebServer::start(cluster.temp(), None);
    upstream.respond_with(200);
    for service in SERVICES {
        create_service(cluster, service, &upstream.url);
    }
    for (number, key) in KEYS.iter().enumerate() {
        let name = format!("app-{number}");
        create_entity(cluster, "/consumers", json!({"username": name}));
        create_entity(
            cluster,
            &format!("/consumers/{name}/key-auth"),
            json!({"key": key}),
        );
    }

    let source = write_release(cluster.temp(), "1.0.0", CHECKS_KEY);
    let configs = SERVICES_WITH_PLUGIN.map(|service| {
        json!({"name": PLUGIN, "service": service, "config": {"header": format!("x-{service}")}})
    });
    apply_unchecked(
        cluster,
        &[json!({"name": PLUGIN, "source": source})],
        &configs,
    );
    upstream
}

fn create_service(cluster: &Cluster, service: &str, url: &str) {
    create_entity(cluster, "/services", json!({"name": service, "url": url}));
    for number in 0..ROUTES_PER_SERVICE {
        let name = format!("{service}-{number}");
        let route = json!({"name": name, "paths": [format_path(service, number)]});
        create_entity(cluster, &format!("/services/{service}/routes"), route);
    }
    if service != PARTNERS {
        let path = format!("/services/{service}/plugins");
        create_entity(cluster, &path, json!({"name": "key-auth"}));
    }
}

/// The path of a service's route.
pub fn format_path(service: &str, number: usize) -> String {
    format!("/{service}/v{number}")
}

/// Writes a release that runs `code` for requests to [`PARTNERS`], with their key in `key`.
///
/// Every release denies requests without a key.
pub fn write_release(root: &Path, version: &str, code: &str) -> PathBuf {
    let access = format!(
        "function Handler:access(conf)
           if conf.header ~= 'x-{PARTNERS}' then return end
           local key = kong.request.get_header('apikey')
           if not key then return kong.response.exit(401) end
           {code}
         end"
    );
    plugins::with_code(root, PLUGIN, version, &access)
}

/// Applies a decK file with these entries of `_kctl.plugins` and `plugins`, without a watch.
pub fn apply_unchecked(cluster: &Cluster, sources: &[Value], configs: &[Value]) {
    let file = json!({"_format_version": "3.0", "_kctl": {"plugins": sources}, "plugins": configs});
    let path = cluster.temp().join("everyday.json");
    fs::write(&path, file.to_string()).unwrap();
    cluster
        .kctl(&[
            "apply",
            "-f",
            path.to_str().unwrap(),
            "-y",
            "--no-traffic-check",
        ])
        .ok();
}
