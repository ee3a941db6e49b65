//! Simulates two checks of Kong Enterprise: its licence, and the token for its Admin API. They
//! follow Kong's manual, not a recording of a real Kong.

use http::HeaderMap;
use serde_json::json;

use super::conf::EffectiveConf;
use super::db::ApiError;
use super::version;

/// From 3.10 on, a Kong starts only with a licence, unless a database or a control plane can bring
/// one. The stand-in accepts any text as a licence.
pub fn check_licence(conf: &EffectiveConf) -> Result<(), String> {
    let is_standalone = !conf.has_database() && conf.text("role") == "traditional";
    let has_licence = conf
        .get("license_data")
        .or(conf.get("license_path"))
        .is_some();
    if version::is_enterprise() && version::is_at_least(3, 10, 0) && is_standalone && !has_licence {
        return Err(
            "nginx: [alert] Error validating Kong license: license path environment variable not \
             set"
            .into(),
        );
    }
    Ok(())
}

/// With `enforce_rbac`, a request needs a token in the header that `rbac_auth_header` names. The
/// stand-in accepts any text as a token.
pub fn check_token(conf: &EffectiveConf, headers: &HeaderMap) -> Result<(), ApiError> {
    let header = conf.get("rbac_auth_header").unwrap_or("Kong-Admin-Token");
    if matches!(conf.text("enforce_rbac"), "" | "off") || headers.contains_key(header) {
        return Ok(());
    }
    Err(ApiError {
        status: 401,
        body: json!({"message": "Invalid credentials. Token or User credentials required"}),
    })
}
