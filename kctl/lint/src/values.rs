//! Validates configurations with the schema of a release that no Kong has loaded yet.

use kctl_package::{KnownKong, LoadedPackage};
use serde::Deserialize;
use serde_json::Value;

use super::inspect::run_and_parse;
use super::job::Job;
use super::{check, go_plugin};

/// One child process validates at most this many configurations, to stay within its time limit.
const CONFIGS_PER_CHILD: usize = 500;

/// The result of loading a release's schema in the linter's child process, with `lua/values.lua`.
#[derive(Debug)]
pub enum SchemaReading {
    Known(KnownSchema),
    Unknown(UnknownSchema),
}

/// A schema that the linter could load.
#[derive(Debug, Deserialize)]
pub struct KnownSchema {
    /// As Kong's Admin API would show it.
    pub schema: Value,
    /// The release's Lua files that were executed to load the schema.
    pub files: Vec<String>,
    /// Fields whose rules come from modules that the linter lacks.
    pub simulated: Vec<String>,
    /// One for each configuration that was validated; empty from [`read_schema`].
    verdicts: Vec<ValueVerdict>,
}

/// A schema that only a Kong can load.
#[derive(Debug, Deserialize)]
pub struct UnknownSchema {
    pub reason: String,
    /// As [`KnownSchema::files`], but empty if their execution did not finish.
    pub files: Vec<String>,
}

impl UnknownSchema {
    pub fn new(reason: String) -> Self {
        Self {
            reason,
            files: Vec::new(),
        }
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
pub struct ValueVerdict {
    pub objections: Vec<Objection>,
    /// False if the verdict depends on a rule of Kong that the linter only imitates.
    pub is_certain: bool,
}

/// Why the schema rejects one field of a configuration.
#[derive(Clone, Debug, Deserialize)]
pub struct Objection {
    /// Like `config.redis.port`.
    pub path: String,
    pub message: String,
}

/// Loads the schema in the isolated child process.
///
/// # Errors
/// Those of starting a process.
pub fn read_schema(loaded: &LoadedPackage, kong: &KnownKong) -> std::io::Result<SchemaReading> {
    let no_configs = &[];
    run(loaded, kong, no_configs)
}

/// Returns a verdict for each of `configs`, which are plugin entities as JSON.
///
/// # Errors
/// Those of starting a process.
pub fn validate_values(
    loaded: &LoadedPackage,
    kong: &KnownKong,
    configs: &[String],
) -> std::io::Result<Vec<ValueVerdict>> {
    let mut verdicts = Vec::new();
    for chunk in configs.chunks(CONFIGS_PER_CHILD) {
        match run(loaded, kong, chunk)? {
            SchemaReading::Known(known) => verdicts.extend(known.verdicts),
            // Nothing was validated, so each configuration gets the reason as an uncertain
            // objection.
            SchemaReading::Unknown(unknown) => {
                let objection = Objection {
                    path: "config".to_owned(),
                    message: unknown.reason,
                };
                let verdict = ValueVerdict {
                    objections: vec![objection],
                    is_certain: false,
                };
                verdicts.extend(vec![verdict; chunk.len()]);
            }
        }
    }
    Ok(verdicts)
}

fn run(
    loaded: &LoadedPackage,
    kong: &KnownKong,
    configs: &[String],
) -> std::io::Result<SchemaReading> {
    // A Go plugin is checked as a Lua plugin with the same schema.
    let lua = go_plugin::as_lua(loaded);
    let (mut job, files) = check::build_job(lua.as_ref().unwrap_or(loaded), kong);
    job.configs = configs.to_vec();
    // The child's JSON is itself a `Result`. The `?` is only for a child that cannot start.
    let answer: Result<KnownSchema, UnknownSchema> =
        run_and_parse(&Job::Validate(job), &files, |why_no_answer| {
            Err(UnknownSchema::new(why_no_answer))
        })?;
    Ok(match answer {
        Ok(known) => SchemaReading::Known(known),
        Err(unknown) => SchemaReading::Unknown(unknown),
    })
}
