//! What a node's role requires of the other settings.

use std::collections::BTreeMap;
use std::path::Path;

/// Checks the settings of a hybrid node, and adds those that Kong derives each time it reads them.
pub fn apply(values: &mut BTreeMap<String, String>, errors: &mut Vec<String>) {
    let role = values.get("role").cloned().unwrap_or_default();
    let text = |key: &str| values.get(key).map(String::as_str).unwrap_or_default();
    let mut refuse = |wrong: bool, error: &str| {
        if wrong {
            errors.push(error.replace("{}", &format!("role = \"{role}\"")));
        }
    };
    let absent = |key: &str| ["", "off"].contains(&text(key));
    let labels = !text("cluster_dp_labels").is_empty();
    if role != "traditional" {
        let pair = !text("cluster_cert").is_empty() && !text("cluster_cert_key").is_empty();
        refuse(
            !pair,
            "cluster certificate and key must be provided to use Hybrid mode",
        );
        let missing = pair && !Path::new(text("cluster_cert")).exists();
        let error = format!(
            "cluster_cert: failed loading certificate from {}",
            text("cluster_cert")
        );
        refuse(missing, &error);
    }
    match role.as_str() {
        "control_plane" => {
            refuse(
                absent("admin_listen"),
                "admin_listen must be specified when {}",
            );
            refuse(
                absent("cluster_listen"),
                "cluster_listen must be specified when {}",
            );
            refuse(
                text("database") == "off",
                "in-memory storage can not be used when {}",
            );
            refuse(labels, "cluster_dp_labels can not be used when {}");
        }
        "data_plane" => {
            refuse(
                absent("proxy_listen"),
                "proxy_listen must be specified when {}",
            );
            let error = "only in-memory storage can be used when {}\nHint: set database = off in your kong.conf";
            refuse(text("database") != "off", error);
            let key = if text("cluster_mtls") == "shared" {
                "cluster_cert"
            } else {
                "cluster_ca_cert"
            };
            let trusted = [text("lua_ssl_trusted_certificate"), text(key)];
            let trusted = trusted
                .into_iter()
                .filter(|part| !part.is_empty())
                .collect::<Vec<_>>()
                .join(",");
            values.insert("lua_ssl_trusted_certificate".to_owned(), trusted);
        }
        _ => refuse(
            labels,
            "cluster_dp_labels can only be used when role = \"data_plane\"",
        ),
    }
}
