//! Shows states as symbol and word, the same in the terminal and in the dashboard. Colour adds no
//! information.

use crate::node_state::NodeState;
use crate::word_enum;

word_enum! {
    /// How good or bad a state is.
    pub enum Tone {
        Good = "good",
        /// Work is in progress.
        Busy = "busy",
        /// At rest, but not enabled yet.
        Calm = "calm",
        /// Absent, not started or unknown.
        Idle = "idle",
        Warn = "warn",
        Bad = "bad",
    }
}

/// Tone and symbol for the word of a state. One table serves all kinds of states, because no word
/// has two meanings. A word that this version does not know gets `?`.
pub fn mark(word: &str) -> (Tone, &'static str) {
    match word {
        "healthy" | "verified" | "Enabled" | "InUse" | "Done" | "Succeeded" | "running"
        | "ready" | "follower" | "in sync" => (Tone::Good, "✔"),
        "leader" => (Tone::Good, "★"),
        "fetching" | "verifying" | "preflight" | "linking" | "configuring" | "reloading"
        | "proving" | "baking" | "detaching" | "disabling" | "purging" | "Progressing"
        | "Running" | "candidate" => (Tone::Busy, "◐"),
        "staged" | "Installed" => (Tone::Calm, "●"),
        "pending" | "Pending" => (Tone::Idle, "○"),
        "absent" | "Absent" | "Skipped" => (Tone::Idle, "–"),
        "rolling-back" | "RollingBack" | "rolled-back" | "Compensated" => (Tone::Warn, "↺"),
        "held" | "suspended" | "Paused" | "stopped" => (Tone::Warn, "‖"),
        "drifted" | "drift" | "missing" | "invalid" => (Tone::Warn, "≠"),
        "excused" => (Tone::Warn, "~"),
        "draining" => (Tone::Warn, "▽"),
        "not ready" | "starting" | "degraded" => (Tone::Warn, "▲"),
        "Aborted" => (Tone::Warn, "■"),
        "would not restart" | "failed" | "Failed" | "down" | "unreachable" | "quarantined"
        | "throwing" => (Tone::Bad, "✖"),
        _ => mark_node_state(&NodeState::parse(word)),
    }
}

fn mark_node_state(state: &NodeState) -> (Tone, &'static str) {
    match state {
        NodeState::Live => (Tone::Good, "✔"),
        NodeState::Suspect => (Tone::Warn, "▲"),
        NodeState::Held => (Tone::Warn, "‖"),
        NodeState::Draining => (Tone::Warn, "▽"),
        NodeState::Leaving => (Tone::Busy, "◐"),
        NodeState::Lost | NodeState::Refused | NodeState::Quarantined => (Tone::Bad, "✖"),
        NodeState::Unknown | NodeState::Other(_) => (Tone::Idle, "?"),
    }
}

#[cfg(test)]
mod tests {
    use super::mark;
    use crate::node_state::NodeState;
    use crate::spec::StepWord;

    #[test]
    fn every_step_word_has_a_symbol() {
        for word in StepWord::ALL {
            assert_ne!(mark(word.as_str()).1, "?", "{word}");
        }
    }

    #[test]
    fn only_an_unknown_node_gets_a_question_mark() {
        for state in NodeState::KNOWN {
            assert_eq!(
                mark(state.as_str()).1 == "?",
                *state == NodeState::Unknown,
                "{state}"
            );
        }
        assert_eq!(mark("FromTheFuture").1, "?");
    }
}
