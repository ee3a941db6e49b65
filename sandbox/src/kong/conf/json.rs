//! Converts a configuration to the JSON that `GET /` shows: typed values, masked secrets, and the
//! tables that Kong derives from its settings.

use serde_json::{Map, Value, json};

use super::listen::ListenSetting;
use crate::kong::version;

use super::{EffectiveConf, LISTEN_SETTINGS, SettingKind, defaults, grammar, kind};

/// Values that are never shown.
const SECRETS: [&str; 5] = [
    "pg_password",
    "ssl_cert_key",
    "admin_ssl_cert_key",
    "status_ssl_cert_key",
    "admin_gui_ssl_cert_key",
];

/// The blocks of nginx.conf that take injected directives.
const BLOCKS: [&str; 16] = [
    "main",
    "events",
    "http",
    "stream",
    "proxy",
    "sproxy",
    "upstream",
    "supstream",
    "admin",
    "status",
    "location",
    "wasm_main",
    "wasm_main_shm_kv",
    "wasm_v8",
    "wasm_wasmer",
    "wasm_wasmtime",
];

impl EffectiveConf {
    /// The `configuration` object of `GET /`.
    pub fn to_json(&self) -> Value {
        let mut object = self.typed_settings();
        for key in LISTEN_SETTINGS {
            let listeners: Vec<Value> = self
                .listeners(key)
                .iter()
                .map(ListenSetting::to_json)
                .collect();
            object.insert(key.replace("_listen", "_listeners"), lua_list(listeners));
        }
        for secret in SECRETS {
            if object.contains_key(secret) {
                object.insert(secret.to_owned(), json!("******"));
            }
        }
        for block in BLOCKS {
            let directives = lua_list(self.injected_directives(block));
            object.insert(format!("nginx_{block}_directives"), directives);
        }

        // Kong derives the headers, plugin servers and vaults. The stand-in shows their defaults.
        object.insert("pluginservers".to_owned(), json!({}));
        object.insert(
            "enabled_headers_upstream".to_owned(),
            json!({"X-Kong-Request-Id": true}),
        );
        object.insert("enabled_headers".to_owned(), enabled_headers());
        object.entry("lua_package_cpath").or_insert(json!(""));
        self.add_loaded_plugins(&mut object);
        object.insert("loaded_vaults".to_owned(), json!({"env": true}));
        Value::Object(object)
    }

    fn typed_settings(&self) -> Map<String, Value> {
        let mut object = Map::new();
        // A list that is not set appears as an empty Lua table. The next loop overwrites those that
        // are set.
        for (key, kind) in defaults::OPTIONAL {
            if *kind == SettingKind::List {
                object.insert((*key).to_owned(), json!({}));
            }
        }
        for (key, value) in &self.values {
            object.insert(key.clone(), typed_value(key, value));
        }
        object
    }

    fn add_loaded_plugins(&self, object: &mut Map<String, Value>) {
        let loaded: Map<String, Value> = self
            .loaded_plugins()
            .into_iter()
            .map(|name| (name, json!(true)))
            .collect();
        // Before 0.14, the list of loaded plugins had the name `plugins`.
        let key = if version::is_at_least(0, 14, 0) {
            "loaded_plugins"
        } else {
            "plugins"
        };
        object.insert(key.to_owned(), Value::Object(loaded));
    }

    /// The directives that settings inject into a block.
    fn injected_directives(&self, block: &str) -> Vec<Value> {
        let family = format!("nginx_{block}_");
        self.settings()
            .filter_map(|(key, value)| {
                Some(json!({"name": key.strip_prefix(&family)?, "value": value}))
            })
            .collect()
    }
}

/// Kong's default for the headers that it adds to responses.
fn enabled_headers() -> Value {
    json!({
        "Server": true,
        "Via": true,
        "server_tokens": true,
        "latency_tokens": true,
        "X-Kong-Proxy-Latency": true,
        "X-Kong-Request-Id": true,
        "X-Kong-Response-Latency": true,
        "X-Kong-Admin-Latency": true,
        "X-Kong-Upstream-Latency": true,
        "X-Kong-Upstream-Status": false,
    })
}

/// Encodes a list as Kong does: an empty Lua table becomes `{}`, not `[]`.
fn lua_list(items: Vec<impl Into<Value>>) -> Value {
    if items.is_empty() {
        json!({})
    } else {
        items.into()
    }
}

/// Converts the text of a setting to its JSON type.
fn typed_value(key: &str, value: &str) -> Value {
    match kind(key) {
        Some(SettingKind::Bool) => json!(value == "true"),
        Some(SettingKind::Number) => match (value.parse::<i64>(), value.parse::<f64>()) {
            (Ok(integer), _) => json!(integer),
            (_, Ok(float)) => json!(float),
            _ => json!(value),
        },
        Some(SettingKind::List) => lua_list(grammar::items(value)),
        // These are derived from the listeners, so `kind` does not know them.
        _ if key.ends_with("_ssl_enabled") => json!(value == "true"),
        _ => json!(value),
    }
}
