//! Reads the decK files of `kctl plugin try -f`.

use std::collections::BTreeSet;
use std::path::PathBuf;

use kctl_apply::files::{parse_recording_env_values, read_all};
use kctl_apply::problem::ProblemOutput;
use kctl_kong_config::deck;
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
        let (gateway, env_values) =
            parse_recording_env_values(&contents, deck::read_gateway).map_err(describe_first)?;
        Ok(Some(Self {
            gateway,
            env_values,
        }))
    }
}

fn describe_first(mut problems: Vec<ProblemOutput>) -> Fault {
    let first = problems.remove(0);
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
