//! Runs rockspecs in the isolated child.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use kctl_package::{Evaluator, RockspecGlobals, refused};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;

use super::child;
use super::job::{ChildMessage, Job};

/// Results of earlier runs. For a repository of many plugins, packing evaluates all its rockspecs once for each plugin.
static KNOWN: Mutex<BTreeMap<Source, Result<RockspecGlobals, Fault>>> = Mutex::new(BTreeMap::new());

/// A rockspec's file name and text.
type Source = (String, Vec<u8>);

/// The evaluator that packing gets.
#[derive(Clone, Copy, Debug)]
pub struct SandboxEvaluator;

impl Evaluator for SandboxEvaluator {
    fn evaluate(&self, name: &str, source: &[u8]) -> Result<RockspecGlobals, Fault> {
        let mut known = KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
        known.entry((name.to_owned(), source.to_vec())).or_insert_with(|| run(name, source)).clone()
    }
}

fn run(name: &str, source: &[u8]) -> Result<RockspecGlobals, Fault> {
    let job = Job::Rockspec { name: name.to_owned(), size: source.len() };
    let endless = |why: &str| refused(Code::ROCKSPEC_ENDLESS, format!("{name}: {why}"));
    let told = child::run(&job, &[source])
        .map_err(|e| refused(Code::ROCKSPEC_INVALID, format!("{name} cannot be run: {e}")))?;
    for line in told.lines {
        match line {
            ChildMessage::Rockspec(globals) => return Ok(globals),
            ChildMessage::Refused { code: Code::ROCKSPEC_ENDLESS, message } => {
                return Err(refused(Code::ROCKSPEC_ENDLESS, message));
            }
            ChildMessage::Refused { message, .. } => {
                return Err(refused(Code::ROCKSPEC_INVALID, message));
            }
            _ => {}
        }
    }
    Err(endless(&told.death.unwrap_or_else(|| "running it gave no result".into())))
}
