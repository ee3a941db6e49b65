//! Plants one bug at a time, and checks that it violates an invariant. The same configuration has
//! no violation without the bug.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use kctl_model::check::{Outcome, run};
use kctl_model::scenario;
use kctl_model::setup::Mutant;

/// Checks the scenario with this name, with a bug planted.
fn plant(mutant: Mutant, name: &str) -> Outcome {
    let all = [scenario::ALL, scenario::LARGE, scenario::ENDLESS].concat();
    let setup = all.iter().find(|s| s.name == name).unwrap();
    run(setup.with_mutant(mutant), None)
}

/// Defines one test for each line `test_name: Mutant in "scenario", "what the bug does";`.
macro_rules! mutants {
    ($($test:ident: $mutant:ident in $name:literal, $what:literal;)*) => { $(
        #[test]
        fn $test() {
            let outcome = plant(Mutant::$mutant, $name);
            let (invariant, path) = outcome
                .violations
                .first()
                .expect(concat!("nothing showed that ", $what));
            let actions = path.lines().count();
            println!("{invariant} after {} actions in {:?}: {}", actions, $name, $what);
        }
    )* };
}

mutants! {
    guard_only_at_propose: GuardOnlyAtPropose in "abort, late",
        "apply trusts the proposer";
    skip_admin_fence: SkipAdminFence in "re-create",
        "no scan after the last node with an Admin API dropped the plugin";
    disable_order_reversed: DisableOrderReversed in "remove",
        "nodes without an Admin API drop it first";
    applied_counts_as_verified: AppliedCountsAsVerified in "remove",
        "an answer counts as verified";
    old_workers_ignored: OldWorkersIgnored in "remove",
        "files are deleted while old workers need them";
    fence_off_by_one: FenceOffByOne in "remove",
        "an agent accepts the spec before its current one";
    fence_forgotten: FenceForgotten in "remove, crash",
        "a restarted agent accepts any spec";
    no_incarnation_check: NoIncarnationCheck in "remove, crash",
        "reports from before a restart count";
    decommissioned_believed: NoIncarnationCheck in "decommission",
        "reports of a decommissioned node count";
    leaver_asked_again: LeaverAskedAgain in "leave, abort, late",
        "operations wait for a node that has left";
    forgotten_unproven: ForgottenUnproven in "leave",
        "a leaving node is forgotten without proof";
    delete_by_name: DeleteByName in "remove",
        "entities are deleted that were not recorded";
    frozen_members: FrozenMembers in "join",
        "nodes that join take no part in running operations";
    joiner_straight_to_active: JoinerStraightToActive in "join",
        "nodes that join take no part in removals";
    abort_after_unload_barrier: AbortAfterUnloadBarrier in "abort",
        "a removal is aborted while files are deleted";
    fence_by_arrival: FenceByArrival in "re-create",
        "a scan counts that began too early";
    joiner_enabled_after_unload_barrier: JoinerEnabledAfterUnloadBarrier in "join",
        "a node that joins last gets the plugin";
    rollback_unchecked: RollbackUnchecked in "install, join",
        "a rollback leaves out a dispatched node";
    listed_counts_as_gone: ListedCountsAsGone in "install, faults",
        "a node counts as done that still lists the plugin";
    unlisted_left_running: UnlistedLeftRunning in "install, faults",
        "a node keeps running what it no longer lists";
    lease_of_the_stream: LeaseOfTheStream in "abort, silence",
        "a former applier's lease is renewed";
    assign_unchecked: AssignUnchecked in "abort, silence, late",
        "an outdated decision assigns an applier";
    lease_ignored: LeaseIgnored in "depose, abort, two admins",
        "an applier begins during another's lease";
}
