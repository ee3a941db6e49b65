//! The plan file that `kctl diff --plan-out` writes and `kctl apply --plan` reads.
//!
//! It holds the request and a fingerprint of Kong's state, so that `apply` can reject it if Kong
//! has changed since.

use std::path::Path;

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::{ConfigComparison, ConfigsRequest};
use serde::{Deserialize, Serialize};

use super::environment::EnvValues;
use super::files::Files;
use crate::fail::Outcome;
use crate::file;

const FORMAT_VERSION: u32 = 1;

#[derive(Debug, Serialize, Deserialize)]
pub struct SavedPlan {
    /// Version of the file's format.
    kctl_plan: u32,
    pub fingerprint: String,
    pub request: ConfigsRequest,
    /// The values to mask. They are saved because the variables may not be set for `apply`.
    #[serde(default)]
    pub env_values: EnvValues,
}

/// Only the user can read the file, because it has the secret values of the request.
pub fn save(path: &Path, files: &Files, comparison: &ConfigComparison) -> Outcome {
    let plan = SavedPlan {
        kctl_plan: FORMAT_VERSION,
        fingerprint: comparison.fingerprint.clone(),
        request: files.request.clone(),
        env_values: files.env_values.clone(),
    };
    let write_error = |error: std::io::Error| {
        Fault::new(
            Code::CONFIG_PLAN_INVALID,
            format!("cannot write {}: {error}", path.display()),
        )
        .hint("choose a new file in a directory that you can write to")
    };
    let text =
        serde_json::to_vec_pretty(&plan).map_err(|e| Fault::new(Code::INTERNAL, e.to_string()))?;
    Ok(file::create(path, 0o600, &text).map_err(write_error)?)
}

/// # Errors
/// `CONFIG_PLAN_INVALID`.
pub fn load(path: &Path) -> Result<SavedPlan, Fault> {
    let invalid = |why: String| {
        Fault::new(
            Code::CONFIG_PLAN_INVALID,
            format!("{}: {why}", path.display()),
        )
        .hint("make a plan: kctl diff -f FILE --plan-out PLAN")
    };
    let text = std::fs::read(path).map_err(|e| invalid(e.to_string()))?;
    let plan: SavedPlan =
        serde_json::from_slice(&text).map_err(|e| invalid(format!("not a plan of kctl: {e}")))?;
    if plan.kctl_plan == FORMAT_VERSION {
        Ok(plan)
    } else {
        Err(invalid("another version of kctl wrote it".into()))
    }
}
