//! Checks every order in which ephemeral nodes can come and go, and that each guard is needed.
//!
//! An ephemeral node is a *pod* that joins and leaves without approval. A [`Budget`] limits how
//! often pods start, stop or lose their connection (`cuts`), and how many of the leader's proposals
//! are `delayed`. A *guard* is a rule of the product, and a [`Mutant`] takes one away. The
//! [`GOALS`] are situations that some scenario must reach. The invariants are:
//!
//! - [`PROOF`]: a wave passes only if a pod that is still present has proved the release.
//! - [`NAMED`]: an operation's result names every silent pod that it has not reached.
//! - [`GOODBYE`]: the departure of a pod never removes an agent that has started since.
//! - [`EXACT`]: in the end, a reachable pod has the plugin exactly if its group has it.
//! - [`ENDS`]: every operation ends, if a pod can be reached.

use std::collections::BTreeSet;

use kctl_model::cluster::Kind;
use kctl_model::ephemeral::{
    Budget, ENDS, EXACT, GOALS, GOODBYE, INVARIANTS, Mutant, NAMED, PROOF, Setup,
};
use stateright::{Checker, HasDiscoveries, Model as _};

/// Two pods, which may both be replaced. `running` has a bit for each pod that runs at the
/// beginning, and `names` one for each node name that pods may take.
const INSTALL: Setup = Setup {
    running: 0b11,
    names: 0b11,
    requests: &[Kind::Install],
    budget: Budget {
        starts: 2,
        stops: 2,
        cuts: 0,
        delayed: 0,
    },
    mutant: None,
};
const REMOVE: Setup = Setup {
    requests: &[Kind::Remove],
    ..INSTALL
};
/// Pods replace each other under one name, while a decision about a former one is delayed.
const DELAYED_DECISION: Setup = Setup {
    running: 0b1,
    names: 0b1,
    budget: Budget {
        starts: 2,
        stops: 2,
        cuts: 0,
        delayed: 1,
    },
    ..INSTALL
};
/// A pod may miss a whole operation.
const INSTALL_THEN_REMOVE: Setup = Setup {
    requests: &[Kind::Install, Kind::Remove],
    budget: Budget {
        starts: 1,
        stops: 1,
        cuts: 1,
        delayed: 0,
    },
    ..INSTALL
};
/// Three pods, of which one may end and one may lose its connection.
const THREE_PODS: Setup = Setup {
    running: 0b111,
    names: 0b111,
    budget: Budget {
        starts: 0,
        stops: 1,
        cuts: 1,
        delayed: 0,
    },
    ..INSTALL
};

fn check(setup: Setup) -> impl Checker<Setup> {
    setup
        .checker()
        .threads(2)
        .finish_when(HasDiscoveries::AnyFailures)
        .spawn_bfs()
        .join()
}

#[test]
fn no_order_of_arrivals_and_departures_violates_an_invariant() {
    let mut missed_goals = BTreeSet::from(GOALS);
    for setup in [
        INSTALL,
        REMOVE,
        DELAYED_DECISION,
        Setup {
            requests: &[Kind::Remove],
            ..DELAYED_DECISION
        },
        INSTALL_THEN_REMOVE,
        THREE_PODS,
    ] {
        let checker = check(setup);
        println!("{:>8} states in {setup:?}", checker.unique_state_count());
        for invariant in INVARIANTS {
            assert_eq!(
                checker.discovery(invariant).map(|path| path.into_actions()),
                None,
                "{invariant} in {setup:?}"
            );
        }
        missed_goals.retain(|goal| checker.discovery(goal).is_none());
    }
    assert!(missed_goals.is_empty(), "never reached: {missed_goals:?}");
}

#[test]
fn every_guard_is_needed() {
    // Each row has a planted bug, a scenario that reveals it, and the invariants that may catch it.
    for (mutant, setup, invariants) in [
        (Mutant::EmptyWavePasses, INSTALL, &[PROOF][..]),
        (Mutant::NoRefill, INSTALL, &[ENDS]),
        (Mutant::GoneNodeStays, INSTALL, &[PROOF, ENDS]),
        (Mutant::ArrivalSkipsOperation, INSTALL, &[ENDS]),
        (Mutant::SilentNodeUnnamed, REMOVE, &[NAMED]),
        (Mutant::ReturnerKeepsRemoved, REMOVE, &[EXACT]),
        (Mutant::KnownKeepsRemoved, DELAYED_DECISION, &[EXACT]),
        (Mutant::SpecUnmentioned, INSTALL_THEN_REMOVE, &[EXACT]),
        (Mutant::StaleGoodbyeCounts, INSTALL, &[GOODBYE]),
        (Mutant::FormerVerdictCounts, DELAYED_DECISION, &[PROOF]),
        (Mutant::FormerLeftoverCounts, DELAYED_DECISION, &[EXACT]),
    ] {
        let checker = check(Setup {
            mutant: Some(mutant),
            ..setup
        });
        let violation = invariants
            .iter()
            .find_map(|invariant| Some((invariant, checker.discovery(invariant)?.into_actions())));
        let (invariant, path) = violation.unwrap_or_else(|| panic!("nothing showed {mutant:?}"));
        println!("{mutant:?} violates {invariant}: {path:?}");
    }
}
