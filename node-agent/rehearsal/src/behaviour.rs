//! Saves what plugins did with the requests of `kctl plugin try` in a file. To check a later run,
//! it turns the file back into a [`Run`], and [`crate::compare`] compares the two.
//!
//! Both the saved and the later run have a *control*: a run of the same requests without the tried
//! plugins. An effect that also occurs in the control comes from Kong itself, and may change with
//! Kong's version.
//!
//! | Step | Modules |
//! |---|---|
//! | Define, write and read the file | `format`, `file`, `migration` |
//! | Choose the variants to keep | `selection` |
//! | Keep secrets out | `secrets`, `placeholders` |
//! | Convert requests and their results | `requests`, `effects`, `names` |
//! | Remove what depends on the day, the machine or chance | `stable`, `markers` |
//! | Put the file together | `record` |
//! | Read it as a run, and compare | `saved_run`, `comparison` |

mod comparison;
mod effects;
mod file;
pub mod format;
mod markers;
mod migration;
mod names;
mod placeholders;
mod record;
mod requests;
mod saved_run;
mod secrets;
mod selection;
mod stable;

use std::collections::BTreeSet;

use kctl_kong_config::secret::signs::compile;
use kctl_protocol::name::PluginName;
use serde_json::Value;

pub use self::comparison::{BehaviourComparison, compare};
pub use self::file::{FileError, is_behaviour_file};
pub use self::record::record;
pub use self::requests::{Missing, Restored, restore_plan};
pub use self::saved_run::{ChangedValue, ChangedValues};
pub use self::secrets::{BehaviourSecrets, SchemaFields};
pub use self::selection::{add_repeats, select_requests};
use crate::plan::RehearsalPlan;
use crate::run::Run;

/// What one Kong did with the requests of a file.
#[derive(Clone, Copy, Debug)]
pub struct Recording<'a> {
    /// Its version, and whether it is the stand-in.
    pub kong: &'a format::SavedKong,
    /// The tried plugins.
    pub plugins: &'a BTreeSet<PluginName>,
    /// The requests, and the declarative configuration that they ran on.
    pub plan: &'a RehearsalPlan,
    /// The values to keep out of the file.
    pub secrets: &'a BehaviourSecrets,
    pub run: &'a Run,
    pub control: &'a Run,
}

/// Copies the declarative configuration `document` without the tried `plugins`, for the control.
pub fn remove_plugins(document: &Value, plugins: &BTreeSet<PluginName>) -> Value {
    let mut document = document.clone();
    if let Some(Value::Array(rows)) = document.get_mut("plugins") {
        rows.retain(|row| plugins.iter().all(|plugin| row["name"] != plugin.as_str()));
    }
    document
}

#[cfg(test)]
mod tests;
