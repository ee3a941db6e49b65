//! The model's rules for the *shared* configuration, which kctl manages and a second writer edits.
//!
//! The model predicts none of its values; [`writes`](super::super::writes) follows them in Kong. It
//! knows only whether the configuration exists, whether it may have drift, and how many changes
//! each command adds to the history.

use super::super::script::Command;
use super::Model;
use super::changes::Kind;

/// A bundled plugin, so that the configuration outlives every removal.
pub const PLUGIN: &str = "cors";
pub const ROUTE: &str = "shared";

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Shared {
    Absent,
    InSync,
    /// Kong may have a value of the other tool, and `status` may report it.
    Edited,
}

impl Model {
    /// A number that no earlier command has used.
    pub fn new_number(&self) -> u32 {
        100 * self.step
    }

    pub(super) fn allows_shared(&self, command: Command) -> bool {
        let has_database = self.setup.store.has_database();
        match command {
            // Without a database, agents add a missing configuration again before the undo.
            Command::UndoAfterDeletion | Command::UndoAfterRecreationByHand => has_database,
            // Only one node gets the file, and an edit would remain on the other.
            Command::DeleteAndRestore => has_database || self.shared != Shared::Edited,
            _ => true,
        }
    }

    pub(super) fn perform_shared(&mut self, command: Command) {
        let exists = self.shared != Shared::Absent;
        let kept = if exists { self.shared } else { Shared::InSync };
        let (state, own_changes) = match command {
            Command::EditByHand | Command::DisableByHand => (Shared::Edited, 0),
            Command::EditAndRestore | Command::DeleteAndRestore | Command::ApplyOverEdit => {
                (Shared::InSync, 1)
            }
            Command::UndoBesideEdit => (Shared::Edited, 2),
            Command::UndoOverEdit | Command::UndoAfterDeletion | Command::SetConcurrently => {
                (kept, 2)
            }
            Command::UndoAfterRecreation => (Shared::Absent, 4),
            Command::UndoAfterRecreationByHand => (Shared::Absent, 2),
            _ => unreachable!("{command} has no second writer"),
        };
        // One more change first creates or deletes the configuration, if the command needs that.
        let needs_preparation = exists == command.creates_shared_config();
        for _ in 0..own_changes + usize::from(needs_preparation) {
            self.record(Kind::Forward, self.state(), None);
            self.mark_newest_change_as_shared();
        }
        self.shared = state;
    }

    /// The newest change is an `apply --prune`, and no such file has the shared configuration.
    pub(super) fn prune_shared(&mut self) {
        if self.shared != Shared::Absent {
            self.shared = Shared::Absent;
            self.mark_newest_change_as_shared();
        }
    }

    /// The model does not predict the undo of such a change.
    fn mark_newest_change_as_shared(&mut self) {
        self.changes.last_mut().unwrap().is_shared = true;
    }
}
