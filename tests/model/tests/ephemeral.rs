//! Checks every order in which ephemeral nodes can come and go, and that each guard is needed.

use std::collections::BTreeSet;

use kctl_model::cluster::Kind;
use kctl_model::ephemeral::{
    Budget, ENDS, EXACT, GOALS, GOODBYE, LAWS, Mutant, NAMED, PROOF, Setup,
};
use stateright::{Checker, HasDiscoveries, Model as _};

/// Two pods, which may both be replaced.
const INSTALL: Setup = Setup {
    running: 0b11,
    names: 0b11,
    asks: &[Kind::Install],
    budget: Budget {
        starts: 2,
        stops: 2,
        cuts: 0,
        late: 0,
    },
    mutant: None,
};
const REMOVE: Setup = Setup {
    asks: &[Kind::Remove],
    ..INSTALL
};
/// One name, whose pods meet the delayed decisions about each other.
const LATE: Setup = Setup {
    running: 1,
    names: 1,
    budget: Budget {
        starts: 2,
        stops: 2,
        cuts: 0,
        late: 1,
    },
    ..INSTALL
};
/// A pod may miss a whole operation.
const BOTH: Setup = Setup {
    asks: &[Kind::Install, Kind::Remove],
    budget: Budget {
        starts: 1,
        stops: 1,
        cuts: 1,
        late: 0,
    },
    ..INSTALL
};
const THREE: Setup = Setup {
    running: 0b111,
    names: 0b111,
    budget: Budget {
        starts: 0,
        stops: 1,
        cuts: 1,
        late: 0,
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
    let mut missing = BTreeSet::from(GOALS);
    for setup in [
        INSTALL,
        REMOVE,
        LATE,
        Setup {
            asks: &[Kind::Remove],
            ..LATE
        },
        BOTH,
        THREE,
    ] {
        let checker = check(setup);
        println!("{:>8} states in {setup:?}", checker.unique_state_count());
        for law in LAWS {
            assert_eq!(
                checker.discovery(law).map(|path| path.into_actions()),
                None,
                "{law} in {setup:?}"
            );
        }
        missing.retain(|goal| checker.discovery(goal).is_none());
    }
    assert!(missing.is_empty(), "never reached: {missing:?}");
}

#[test]
fn every_guard_is_needed() {
    for (mutant, setup, laws) in [
        (Mutant::EmptyWavePasses, INSTALL, &[PROOF][..]),
        (Mutant::NoRefill, INSTALL, &[ENDS]),
        (Mutant::GoneNodeStays, INSTALL, &[PROOF, ENDS]),
        (Mutant::ArrivalSkipsOperation, INSTALL, &[ENDS]),
        (Mutant::SilentNodeUnnamed, REMOVE, &[NAMED]),
        (Mutant::ReturnerKeepsRemoved, REMOVE, &[EXACT]),
        (Mutant::KnownKeepsRemoved, LATE, &[EXACT]),
        (Mutant::SpecUnmentioned, BOTH, &[EXACT]),
        (Mutant::StaleGoodbyeCounts, INSTALL, &[GOODBYE]),
        (Mutant::FormerVerdictCounts, LATE, &[PROOF]),
        (Mutant::FormerLeftoverCounts, LATE, &[EXACT]),
    ] {
        let checker = check(Setup {
            mutant: Some(mutant),
            ..setup
        });
        let found = laws
            .iter()
            .find_map(|law| Some((law, checker.discovery(law)?.into_actions())));
        let (law, path) = found.unwrap_or_else(|| panic!("nothing showed {mutant:?}"));
        println!("{mutant:?} violates {law}: {path:?}");
    }
}
