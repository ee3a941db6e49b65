//! Reads the decK files of `kctl plugin try -f`.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::PathBuf;

use kctl_apply::files::read_all;
use kctl_apply::problem::ProblemOutput;
use kctl_kong_config::deck::{self, Source};
use kctl_lint::format_location;
use kctl_protocol::fault::Fault;
use serde_json::Value;

#[derive(Clone, PartialEq)]
pub struct DeckFiles {
    /// A declarative configuration with the plugins at the top. Other entities may be nested.
    pub gateway: Value,
    /// The values of the `DECK_` variables that the files use.
    pub env_values: BTreeSet<String>,
}

impl DeckFiles {
    /// Returns `None` without paths.
    pub fn read(paths: &[PathBuf]) -> Result<Option<Self>, Fault> {
        if paths.is_empty() {
            return Ok(None);
        }
        let contents = read_all(paths).map_err(describe_first)?;
        let sources = Vec::from_iter(contents.iter().map(|(name, bytes)| Source { name, bytes }));
        let env_values = RefCell::new(BTreeSet::new());
        let read_variable = |name: &str| -> Option<String> {
            let value = std::env::var(name).ok()?;
            env_values.borrow_mut().insert(value.clone());
            Some(value)
        };
        let gateway = deck::read_gateway(&sources, &read_variable).map_err(describe_first)?;
        Ok(Some(Self {
            gateway,
            env_values: env_values.take(),
        }))
    }
}

fn describe_first(mut problems: Vec<impl Into<ProblemOutput>>) -> Fault {
    let first: ProblemOutput = problems.remove(0).into();
    let mut message = format_location(&first.place.file, first.place.line);
    if !first.place.path.is_empty() {
        message += &format!("{}: ", first.place.path);
    }
    message += &first.message;
    if !problems.is_empty() {
        message += &format!(" (and {} more)", problems.len());
    }
    Fault::new(first.code, message).hint(first.hint)
}
