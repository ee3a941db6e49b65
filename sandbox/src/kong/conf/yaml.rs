//! Translates the YAML file of Kong before 0.9 into the settings of kong.conf.
//!
//! That file also contains the text of nginx.conf, from which two settings are read:
//!
//! ```text
//! proxy_port: 8000
//! database: postgres
//! postgres:
//!   host: /tmp/kong-db
//! nginx: |
//!   worker_processes 2;
//!   lua_package_path '/opt/plugins/?.lua;;';
//! ```

use serde_json::Value;
use serde_saphyr::serde_yaml;

use crate::kong::directives::quoted_argument;
use crate::kong::version;

/// The settings, with their names in kong.conf. The error is Kong's.
pub fn parse(text: &str) -> Result<Vec<(String, String)>, String> {
    let root =
        &parse_yaml(text).map_err(|error| format!("Could not parse configuration: {error}"))?;

    let prefix =
        scalar_at(root, "nginx_working_dir").unwrap_or_else(|| "/usr/local/kong/".to_owned());
    let proxy_listen = listen_address(root, "proxy_listen", "proxy_port", "8000");
    let admin_listen = listen_address(root, "admin_api_listen", "admin_api_port", "8001");
    let nginx = scalar_at(root, "nginx").unwrap_or_default();
    let lua_path = quoted_argument(&nginx, "lua_package_path").unwrap_or_default();
    let workers = bare_argument(&nginx, "worker_processes").unwrap_or_else(|| "auto".to_owned());

    let mut settings = vec![
        ("prefix", prefix),
        ("proxy_listen", proxy_listen),
        ("admin_listen", admin_listen),
        // The stand-in for Kong simulates a database in a directory, which `pg_host` names. So it
        // treats Cassandra like Postgres.
        ("database", "postgres".to_owned()),
        ("pg_host", database_host(root).unwrap_or_default()),
        ("lua_package_path", lua_path),
        ("nginx_worker_processes", workers),
    ];
    if let Some(plugins) = plugin_list(root)? {
        settings.push(("custom_plugins", plugins));
    }
    Ok(settings
        .into_iter()
        .map(|(key, value)| (key.to_owned(), value))
        .collect())
}

fn parse_yaml(text: &str) -> Result<Value, serde_saphyr::Error> {
    serde_saphyr::from_str_with_options(text, serde_yaml! { with_snippet: false })
}

/// The address of a listener. The file has either the whole address or only the port.
fn listen_address(root: &Value, address_key: &str, port_key: &str, default_port: &str) -> String {
    scalar_at(root, address_key).unwrap_or_else(|| {
        let port = scalar_at(root, port_key).unwrap_or_else(|| default_port.to_owned());
        format!("0.0.0.0:{port}")
    })
}

/// The plugins that the file lists, joined by commas.
fn plugin_list(root: &Value) -> Result<Option<String>, String> {
    let key = if version::is_at_least(0, 6, 0) {
        "custom_plugins"
    } else {
        "plugins_available"
    };
    match root.get(key) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::Array(items)) => {
            let names: Vec<String> = items.iter().filter_map(scalar_text).collect();
            Ok(Some(names.join(",")))
        }
        // The wording, with its grammar mistake, is Kong's.
        Some(_) => Err(format!("{key}: must be a array")),
    }
}

/// The first host of the selected database, Postgres or Cassandra.
fn database_host(root: &Value) -> Option<String> {
    let database = scalar_at(root, "database").unwrap_or_else(|| "cassandra".to_owned());
    // The database's section is at the top level, or below `databases_available`.
    let properties = match root.get(&*database) {
        Some(properties) => properties,
        None => root
            .get("databases_available")?
            .get(&*database)?
            .get("properties")?,
    };
    // Postgres has a `host`, and Cassandra a list of `contact_points`.
    let host = properties.get("host").and_then(scalar_text);
    host.or_else(|| {
        properties
            .get("contact_points")?
            .get(0)
            .and_then(scalar_text)
    })
}

/// The nginx configuration that the file carries.
pub fn nginx_conf(text: &str) -> String {
    let root = parse_yaml(text).unwrap_or_default();
    root.get("nginx").and_then(scalar_text).unwrap_or_default()
}

fn scalar_at(root: &Value, key: &str) -> Option<String> {
    root.get(key).and_then(scalar_text)
}

fn scalar_text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        Value::Bool(flag) => Some(flag.to_string()),
        _ => None,
    }
}

/// The unquoted argument of a directive.
fn bare_argument(nginx: &str, directive: &str) -> Option<String> {
    let line = nginx
        .lines()
        .find_map(|line| line.trim_start().strip_prefix(directive))?;
    Some(line.trim().trim_end_matches(';').to_owned()).filter(|word| !word.is_empty())
}
