//! The commands of the model's Raft log.
//!
//! A command about an operation names the step that its proposer saw (`step` or `from`), so that
//! `apply` can reject it if the operation has moved on.

use crate::cluster::{Kind, Phase, Step};
use crate::mask::Mask;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Command {
    /// An agent connects. `boot` counts its starts.
    Register { node: usize, boot: u8 },
    /// A person attests that the node is gone.
    Decommission { node: usize },
    /// The node has to leave, once it has removed everything.
    Leave { node: usize },
    /// The node has proved that it removed everything.
    Forget { node: usize },
    /// A user starts an install or a removal.
    Start { kind: Kind, steps: Vec<Step> },
    /// Allows nodes to perform a step.
    Dispatch {
        operation: usize,
        step: usize,
        nodes: Mask,
    },
    /// Records which nodes have completed a step, and which have failed.
    Settle {
        operation: usize,
        step: usize,
        verified: Mask,
        failed: Mask,
    },
    /// Passes the barrier at the end of a step.
    Advance { operation: usize, from: usize },
    /// Continues with other steps: a removal that must detach again, or an install that rolls back.
    Reroute {
        operation: usize,
        from: usize,
        is_rollback: bool,
        steps: Vec<Step>,
    },
    /// Makes a node the applier. `former` is the grant of the replaced one; 0 if there was none.
    Assign {
        operation: usize,
        node: usize,
        former: u8,
    },
    /// Records entities, which the applier may then delete.
    Record {
        operation: usize,
        step: usize,
        entities: Mask,
    },
    /// Ends an operation whose steps are all over.
    Finish { operation: usize, phase: Phase },
    /// A user aborts an operation. `steps` restore the former state.
    Abort {
        operation: usize,
        from: usize,
        steps: Vec<Step>,
    },
}
