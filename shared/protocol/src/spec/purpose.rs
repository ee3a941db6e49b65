//! Why a node gets a release. The more urgent the purpose, the fewer limits delay the change.
//!
//! The most urgent, `Rescue`, waits only where it would lose data, keep Kong from starting, or
//! change a node that a person has put on hold (I24).

use serde::{Deserialize, Serialize};

use crate::word_enum;

word_enum! {
    /// Ordered by urgency.
    #[derive(Default, PartialOrd, Ord, Serialize, Deserialize)]
    pub enum Purpose {
        /// The node only fetches, rehearses and deletes a release.
        DryRun = "dry-run",
        /// An ordinary change.
        #[default]
        Change = "change",
        /// A new release that follows a rollback, or replaces a harmful release.
        Fix = "fix",
        /// An undo or a downgrade. It may end harm that kctl cannot see.
        Return = "return",
        /// A rollback, an abort, or a return from a release that visibly does harm.
        Rescue = "rescue",
    }
}

impl Purpose {
    pub fn is_change(&self) -> bool {
        *self == Self::Change
    }

    /// Whether the node returns to an earlier state.
    pub fn goes_back(self) -> bool {
        self >= Self::Return
    }
}
