//! Evaluates rockspecs for packing. They are untrusted Lua, so they run in the linter's isolated
//! child process.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use kctl_package::{Evaluator, RockspecGlobals, packing_error};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use super::child;
use super::job::{ChildMessage, Job};

/// Results of earlier runs. For a repository of many plugins, packing evaluates all its rockspecs
/// once for each plugin.
static CACHE: Mutex<BTreeMap<Source, Result<RockspecGlobals, Fault>>> = Mutex::new(BTreeMap::new());

/// A rockspec's file name and text.
type Source = (String, Vec<u8>);

/// Runs rockspecs for `kctl-package`, which has no Lua of its own.
#[derive(Clone, Copy, Debug)]
pub struct SandboxEvaluator;

impl Evaluator for SandboxEvaluator {
    fn evaluate(&self, name: &str, source: &[u8]) -> Result<RockspecGlobals, Fault> {
        let mut cache = CACHE.lock().unwrap_or_else(PoisonError::into_inner);
        cache
            .entry((name.to_owned(), source.to_vec()))
            .or_insert_with(|| run(name, source))
            .clone()
    }
}

fn run(name: &str, source: &[u8]) -> Result<RockspecGlobals, Fault> {
    let output = child::run(&Job::Rockspec(name.to_owned()), &[source])
        .map_err(|e| packing_error(Code::ROCKSPEC_INVALID, format!("{name} cannot be run: {e}")))?;
    for message in output.messages {
        if let ChildMessage::Rockspec(result) = message {
            return result.map_err(|(code, message)| packing_error(code, message));
        }
    }
    let why = match output.death {
        Some(death) => death.to_string(),
        None => "running it gave no result".into(),
    };
    Err(packing_error(
        Code::ROCKSPEC_ENDLESS,
        format!("{name}: {why}"),
    ))
}
