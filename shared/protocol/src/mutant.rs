//! Bugs that tests plant to prove that the simulations catch them. Each is one line in the code
//! where such a bug could occur.
//!
//! Only builds with debug assertions have them; in a release build [`Mutant::is_planted`] is a
//! constant `false`.

macro_rules! mutants {
    ($($(#[$doc:meta])* $name:ident,)+) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Mutant { $($(#[$doc])* $name,)+ }

        impl Mutant {
            pub const ALL: &[Self] = &[$(Self::$name),+];

            /// The name in `KCTL_MUTANT` and in the variables of the tests.
            pub fn name(self) -> &'static str {
                match self { $(Self::$name => stringify!($name),)+ }
            }
        }
    };
}

mutants! {
    /// A command is validated only when it is proposed, and not again when it is applied.
    GuardOnlyAtPropose,
    /// Kong is not searched again for the plugin's configurations after the last node with an Admin
    /// API dropped the plugin.
    SkipFinalScan,
    /// Nodes without an Admin API drop a plugin first.
    DisableOrderReversed,
    /// Any answer of an agent counts as verified.
    AppliedCountsAsVerified,
    /// Files are deleted while old workers still need them.
    OldWorkersIgnored,
    /// An agent accepts the spec before its current one.
    FenceOffByOne,
    /// A restarted agent accepts any spec.
    FenceForgotten,
    /// Reports from before an agent's restart count.
    NoIncarnationCheck,
    /// A removal also deletes configurations that it has not recorded for an undo.
    DeleteByName,
    /// Nodes that join take no part in running operations.
    JoinersSkipOperations,
    /// A removal is aborted while files are being deleted.
    AbortDuringPurge,
    /// Nodes that join take no part in running removals.
    JoinersSkipRemovals,
    /// An outdated decision lets a node act although a person has put it on hold.
    HeldNodeDispatched,
    /// A leaving node does not learn what was removed from the others.
    LeaverKeepsRemoved,
    /// Operations wait for a leaving node that was reinstalled.
    LeaverWaitedFor,
    /// An agent with a restored old state is accepted.
    OldStateAccepted,
    /// A new revision of the configurations also overwrites other tools' edits of those that it
    /// does not change.
    DriftOverwritten,
    /// An update sends the whole entity, so Kong hashes a hash.
    WholeEntityWritten,
    /// An agent takes the values that it sent for those that Kong has stored.
    KongsAnswerIgnored,
    /// A generated value never conflicts, even if another writer has set it.
    GeneratedNeverConflicts,
    /// A node writes configurations although another one has the task.
    ConfigTaskUnconfirmed,
    /// A node's answer about an older revision counts.
    ConfigAnswerUnchecked,
    /// A revision that came during a hold is never written.
    HeldCountsAsApplied,
    /// Of the operations that started together, one rolls back and another does not.
    BatchInHalves,
    /// A wave passes although all its nodes have gone.
    EmptyWavePasses,
    /// An operation succeeds without naming the ephemeral nodes that are silent.
    SilentNodeUnnamed,
    /// An ephemeral node that returns keeps the plugins that were removed meanwhile.
    ReturnerKeepsRemoved,
    /// A departed node's late goodbye message removes the new node of the same name.
    StaleGoodbyeCounts,
    /// A wave passes although its release harms clients.
    HarmIgnored,
    /// A release is blamed for what unchanged nodes show too.
    PeersIgnored,
    /// After a restart, the release's own errors count as errors that the node had before.
    RestartForgetsChange,
    /// A wave passes although a fault hides its nodes' logs.
    BlindWavePasses,
    /// A removal goes on although workers crash without the plugin.
    HarmfulRemovalGoesOn,
    /// A rollback waits until few old workers are left, like any other reload.
    RescueWaitsForOldWorkers,
    /// A rollback ends only after old workers have let its files be deleted.
    RollbackWaitsForFiles,
    /// The traffic until a writer's late report counts as the time before its revision.
    BaselineEndsLate,
    /// A newer revision keeps the leader from undoing an older one.
    NewerRevisionCancelsUndo,
    /// A change is blamed for the harm of another.
    RivalsIgnored,
    /// A way back ends if its step cannot start for two minutes.
    WayBackGivesUp,
    /// The way back undoes only the step that has failed.
    EarlierStepsStay,
    /// The leader takes the time from its wall clock.
    WallClockLeads,
    /// The store acknowledges a write before it is on disk.
    NoFdatasync,
}

#[cfg(not(debug_assertions))]
impl Mutant {
    #[inline(always)]
    pub const fn is_planted(self) -> bool {
        false
    }
}

#[cfg(debug_assertions)]
mod planted {
    use std::cell::Cell;
    use std::sync::OnceLock;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::Mutant;

    /// Whether any thread ever planted a bug. Simulations ask millions of times, mostly without
    /// one.
    static ANY_PLANTED: AtomicBool = AtomicBool::new(false);

    thread_local! {
        static THREAD_MUTANT: Cell<Option<Mutant>> = const { Cell::new(None) };
    }

    impl Mutant {
        /// Whether this bug is planted: on this thread, or in the whole process because
        /// `KCTL_MUTANT` names it.
        #[inline]
        pub fn is_planted(self) -> bool {
            static PROCESS_MUTANT: OnceLock<Option<Mutant>> = OnceLock::new();
            let process_mutant = PROCESS_MUTANT.get_or_init(|| {
                let name = std::env::var("KCTL_MUTANT").ok()?;
                Self::ALL
                    .iter()
                    .copied()
                    .find(|mutant| mutant.name() == name)
            });
            *process_mutant == Some(self)
                || (ANY_PLANTED.load(Ordering::Relaxed) && THREAD_MUTANT.get() == Some(self))
        }

        /// Runs `work` with this bug planted on this thread; other threads are not affected.
        pub fn plant<R>(self, work: impl FnOnce() -> R) -> R {
            ANY_PLANTED.store(true, Ordering::Relaxed);
            THREAD_MUTANT.set(Some(self));
            let result = work();
            THREAD_MUTANT.set(None);
            result
        }
    }
}
