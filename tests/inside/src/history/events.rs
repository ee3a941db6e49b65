//! The text format of a history: one JSON object a line, in the order in which the events were
//! observed.
//!
//! ```text
//! {"process": 0, "type": "invoke", "f": "register", "value": {"node": "n1", "boot": 3}}
//! {"process": 1, "type": "invoke", "f": "read", "value": {"node": "n1"}}
//! {"process": 0, "type": "ok", "told": "accepted"}
//! {"process": 1, "type": "ok", "told": 3}
//! ```
//! `ok` has the result, `fail` means that the call had no effect, `info` that this is unknown. A
//! process has one call at a time, and none after an `info`. A call without an end counts as
//! `info`.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::call::{Call, CallResult};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub process: u64,
    #[serde(flatten)]
    pub kind: Kind,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
pub enum Kind {
    Invoke {
        #[serde(flatten)]
        call: Call,
    },
    Ok {
        /// The result that the client received.
        #[serde(default)]
        told: CallResult,
    },
    /// The call had no effect.
    Fail,
    /// It is unknown whether the call took effect.
    Info,
}

/// Parses a history, and skips empty lines.
///
/// # Errors
/// The number of the line, and what is wrong with it.
pub fn parse(text: &str) -> Result<Vec<Event>, String> {
    text.lines()
        .enumerate()
        .filter(|(_, line)| !line.trim().is_empty())
        .map(|(index, line)| parse_event(line).map_err(|e| format!("line {}: {e}", index + 1)))
        .collect()
}

fn parse_event(line: &str) -> serde_json::Result<Event> {
    // `Event` has a flattened enum, which serde reads from a `Value` but not from a stream.
    let value: Value = serde_json::from_str(line)?;
    serde_json::from_value(value)
}
