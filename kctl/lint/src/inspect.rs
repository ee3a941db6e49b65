//! Describes a plugin's handler and schema, without looking for findings. That runs the plugin's
//! Lua, so it happens in the linter's isolated child process.

use std::collections::BTreeMap;

use kctl_package::LoadedPackage;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::job::{ChildMessage, Job};
use super::target::KongTarget;
use super::{check, child, go_plugin};

/// Versions of Kong to try in turn: a plugin may need modules that later ones dropped.
const KONGS: [(u32, u32); 5] = [(3, 9), (3, 4), (2, 8), (1, 5), (0, 14)];

/// The attributes of a field, such as `type` and `default`, without its inner fields.
pub type Attributes = BTreeMap<String, Value>;
/// The fields of a schema by their paths.
pub type FieldsByPath = BTreeMap<String, Attributes>;

/// What `lua/inspect.lua` found. An error is Lua's message.
#[derive(Debug, Deserialize)]
pub struct Inspection {
    pub handler: Result<Handler, String>,
    pub schema: Result<InspectedSchema, String>,
    /// Modules that the plugin required, and that are neither in the release nor in Kong.
    pub foreign: Vec<String>,
}

#[derive(Debug, Deserialize)]
pub struct Handler {
    pub priority: Option<f64>,
    /// The table comes from outside the plugin's directory, so other plugins can have the same one.
    pub is_shared: bool,
}

#[derive(Debug, Deserialize)]
pub struct InspectedSchema {
    /// `None` in the format from before Kong 1.0.
    pub name: Option<String>,
    pub fields: FieldsByPath,
    /// Fields whose attributes are unreliable, because they come from modules that the linter only
    /// simulates.
    pub simulated: Vec<String>,
}

impl Inspection {
    fn failed(why: String) -> Self {
        Self {
            handler: Err(why.clone()),
            schema: Err(why),
            foreign: Vec::new(),
        }
    }

    fn errors(&self) -> impl Iterator<Item = &String> {
        let errors = [self.handler.as_ref().err(), self.schema.as_ref().err()];
        errors.into_iter().flatten()
    }
}

/// Describes the plugin as the newest Kong sees it. If that lacks something which the plugin needs,
/// the first older Kong with fewer errors takes its place.
///
/// # Errors
/// Those of starting a process.
pub fn inspect(loaded: &LoadedPackage) -> std::io::Result<Inspection> {
    // A Go plugin is inspected through a Lua handler and schema that are made from its description.
    if let Some(lua) = go_plugin::as_lua(loaded) {
        return inspect(&lua);
    }
    let [newest, older @ ..] = KONGS.map(|(major, minor)| KongTarget { major, minor });
    let newest_inspection = inspect_for_kong(loaded, newest)?;
    // An older Kong can help only if Lua misses a module or a typedef.
    if newest_inspection
        .errors()
        .any(|error| error.contains("not found") || error.contains("typedef"))
    {
        for kong in older {
            let inspection = inspect_for_kong(loaded, kong)?;
            if inspection.errors().count() < newest_inspection.errors().count() {
                return Ok(inspection);
            }
        }
    }
    Ok(newest_inspection)
}

fn inspect_for_kong(loaded: &LoadedPackage, kong: KongTarget) -> std::io::Result<Inspection> {
    let (job, files) = check::build_job(loaded, &kong.into());
    run_and_parse(&Job::Inspect(job), &files, Inspection::failed)
}

/// Runs the child and parses its description. If it gives none, `on_failure` gets the reason and
/// makes the result. An error means that the child could not start.
pub(super) fn run_and_parse<T: DeserializeOwned>(
    job: &Job,
    files: &[&[u8]],
    on_failure: fn(String) -> T,
) -> std::io::Result<T> {
    let output = child::run(job, files)?;
    for message in output.messages {
        match message {
            ChildMessage::Inspected(json) => {
                let description = serde_json::from_str(&json);
                return Ok(description.unwrap_or_else(|e| on_failure(e.to_string())));
            }
            // Such a job sends a finding only if the linter itself has failed.
            ChildMessage::Found(failure) => return Ok(on_failure(failure.message)),
            _ => {}
        }
    }
    let death = output
        .death
        .map(|death| death.to_string())
        .unwrap_or_default();
    Ok(on_failure(format!("loading was stopped: {death}")))
}
