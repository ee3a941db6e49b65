//! Lists the commands that take `--local`, and what each does to Kong.
//!
//! With `--local`, kctl runs an agent only for the length of the command. The effect decides
//! whether that agent may change Kong, and whether kctl first waits for the work of earlier
//! commands.

/// What a command does to Kong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandEffect {
    /// The command changes nothing in Kong, but the agent finishes a change that was interrupted.
    Reads,
    /// The command changes Kong. The agent also restores kctl's files and settings if they were
    /// edited by hand.
    Changes,
    /// The command shows or steers an operation, so it must not wait for that to end.
    Intervenes,
}

impl CommandEffect {
    /// `None` for a command that needs a cluster, or neither a cluster nor a Kong.
    pub fn of(noun: &str, verb: &str) -> Option<Self> {
        match (noun, verb) {
            ("plugin", "install" | "upgrade" | "remove" | "disable" | "enable")
            | ("config", "set" | "delete" | "adopt")
            | ("node", "adopt" | "reconcile" | "unhold")
            | ("apply" | "undo", _) => Some(Self::Changes),
            // Some of these, such as `pin` and `hold`, change kctl's own state, but not Kong.
            (
                "plugin",
                "list" | "get" | "outdated" | "pull" | "diff" | "pin" | "unpin" | "lint" | "export"
                | "prune",
            )
            | ("node", "list" | "get" | "hold")
            | ("config" | "group" | "status" | "diff" | "audit" | "history", _) => {
                Some(Self::Reads)
            }
            ("operation", _) => Some(Self::Intervenes),
            _ => None,
        }
    }
}
