//! The model's rules for the *shared* configuration, which kctl manages and a second writer edits.
//!
//! The model predicts the values that Kong [rewrites](super::super::rewriting), and
//! [`writes`](super::super::writes) follows the others in Kong. It also knows whether the
//! configuration exists, whether it may have drift, and how many changes each command adds to the
//! history.

use super::super::rewriting::Values;
use super::super::script::Command;
use super::Model;
use super::changes::Kind;

/// Installed without kctl, so that the configuration outlives every removal.
pub const PLUGIN: &str = "rewriter";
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
        let is_adopted = self.shared != Shared::Absent && self.is_shared_adopted;
        match command {
            // No agent adds an adopted configuration to a file again.
            Command::DeleteAndRestore | Command::UndoAfterDeletion if is_adopted => false,
            // In a database, kctl cannot restore a hash whose input it has never seen.
            Command::UndoRewritten | Command::UndoOverRotation => !(is_adopted && has_database),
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
            Command::SetRewritten => (kept, 1),
            Command::UndoOverEdit
            | Command::UndoAfterDeletion
            | Command::SetConcurrently
            | Command::UndoRewritten
            | Command::UndoOverRotation => (kept, 2),
            Command::UndoBesideRotation => (kept, 3),
            Command::AdoptCreation => (Shared::InSync, 1),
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
        self.shared_values = self.predict_values(command);
        self.is_shared_adopted =
            command == Command::AdoptCreation || (exists && self.is_shared_adopted);
        self.shared = state;
    }

    fn predict_values(&self, command: Command) -> Values {
        let number = self.new_number();
        match command {
            Command::SetRewritten | Command::UndoBesideRotation | Command::ApplyOverEdit => {
                Values::WithSecrets(number)
            }
            Command::AdoptCreation => Values::WithoutSecrets(number),
            // The configuration is created first.
            _ if self.shared == Shared::Absent => Values::WithoutSecrets(number + 1),
            _ => self.shared_values,
        }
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
