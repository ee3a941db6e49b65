//! Checks what a node's `role` requires of its other settings, with Kong's error messages.

use std::path::Path;

use super::Settings;

/// Checks the settings of a hybrid node, and makes a data plane trust its control plane.
pub fn apply(values: &mut Settings, errors: &mut Vec<String>) {
    let role = text(values, "role").to_owned();
    if role != "traditional" {
        errors.extend(check_cluster_certificate(values));
    }
    match role.as_str() {
        "control_plane" => check_control_plane(values, errors),
        "data_plane" => {
            check_data_plane(values, errors);
            trust_cluster_certificate(values);
        }
        _ if has_labels(values) => {
            errors.push("cluster_dp_labels can only be used when role = \"data_plane\"".into());
        }
        _ => {}
    }
}

fn check_cluster_certificate(values: &Settings) -> Option<String> {
    let certificate = text(values, "cluster_cert");
    if certificate.is_empty() || text(values, "cluster_cert_key").is_empty() {
        return Some("cluster certificate and key must be provided to use Hybrid mode".into());
    }
    if !Path::new(certificate).exists() {
        return Some(format!(
            "cluster_cert: failed loading certificate from {certificate}"
        ));
    }
    None
}

fn check_control_plane(values: &Settings, errors: &mut Vec<String>) {
    if is_off(values, "admin_listen") {
        errors.push("admin_listen must be specified when role = \"control_plane\"".into());
    }
    if is_off(values, "cluster_listen") {
        errors.push("cluster_listen must be specified when role = \"control_plane\"".into());
    }
    if text(values, "database") == "off" {
        errors.push("in-memory storage can not be used when role = \"control_plane\"".into());
    }
    if has_labels(values) {
        errors.push("cluster_dp_labels can not be used when role = \"control_plane\"".into());
    }
}

fn check_data_plane(values: &Settings, errors: &mut Vec<String>) {
    if is_off(values, "proxy_listen") {
        errors.push("proxy_listen must be specified when role = \"data_plane\"".into());
    }
    if text(values, "database") != "off" {
        let problem = "only in-memory storage can be used when role = \"data_plane\"\n\
                       Hint: set database = off in your kong.conf";
        errors.push(problem.into());
    }
}

/// Adds the certificate that verifies the control plane to those that a data plane trusts.
fn trust_cluster_certificate(values: &mut Settings) {
    let key = if text(values, "cluster_mtls") == "shared" {
        "cluster_cert"
    } else {
        "cluster_ca_cert"
    };
    let mut certificates = vec![
        text(values, "lua_ssl_trusted_certificate"),
        text(values, key),
    ];
    certificates.retain(|path| !path.is_empty());
    let list = certificates.join(",");
    values.insert("lua_ssl_trusted_certificate".to_owned(), list);
}

fn text<'a>(values: &'a Settings, key: &str) -> &'a str {
    values.get(key).map(String::as_str).unwrap_or_default()
}

fn is_off(values: &Settings, key: &str) -> bool {
    matches!(text(values, key), "" | "off")
}

fn has_labels(values: &Settings) -> bool {
    !text(values, "cluster_dp_labels").is_empty()
}
