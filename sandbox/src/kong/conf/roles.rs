//! Checks what a node's `role` requires of its other settings, with Kong's error messages.

use std::path::Path;

use super::Settings;

/// Checks the settings of a hybrid node, and adds those that Kong derives each time it reads them.
pub fn apply(values: &mut Settings, errors: &mut Vec<String>) {
    let role = text(values, "role").to_owned();
    let mut problems = Vec::new();
    if role != "traditional" {
        problems.extend(check_cluster_certificate(values));
    }
    match role.as_str() {
        "control_plane" => check_control_plane(values, &mut problems),
        "data_plane" => {
            check_data_plane(values, &mut problems);
            trust_cluster_certificate(values);
        }
        _ if has_labels(values) => {
            problems.push("cluster_dp_labels can only be used when role = \"data_plane\"".into());
        }
        _ => {}
    }

    // In the messages of the checks, `{}` stands for the role's setting.
    let role_setting = format!("role = \"{role}\"");
    for problem in problems {
        errors.push(problem.replace("{}", &role_setting));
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

fn check_control_plane(values: &Settings, problems: &mut Vec<String>) {
    if is_off(values, "admin_listen") {
        problems.push("admin_listen must be specified when {}".into());
    }
    if is_off(values, "cluster_listen") {
        problems.push("cluster_listen must be specified when {}".into());
    }
    if text(values, "database") == "off" {
        problems.push("in-memory storage can not be used when {}".into());
    }
    if has_labels(values) {
        problems.push("cluster_dp_labels can not be used when {}".into());
    }
}

fn check_data_plane(values: &Settings, problems: &mut Vec<String>) {
    if is_off(values, "proxy_listen") {
        problems.push("proxy_listen must be specified when {}".into());
    }
    if text(values, "database") != "off" {
        let problem = "only in-memory storage can be used when {}\n\
                       Hint: set database = off in your kong.conf";
        problems.push(problem.into());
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
