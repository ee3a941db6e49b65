//! Checks every order of events in which plugin configurations can get into Kong, and that each guard is needed.

use kctl_model::configs::{Mutant, Setup};
use stateright::{Checker, HasDiscoveries, Model as _};

const SETUP: Setup = Setup {
    revisions: 2,
    changes: 2,
    silences: 2,
    restarts: 1,
    mutant: None,
};
const LAWS: [&str; 3] = ["changes stay", "the newest stays", "applied is there"];

/// The first violated invariant, with the actions that lead to it.
fn broken(mutant: Option<Mutant>) -> (usize, Option<String>) {
    let checker = Setup { mutant, ..SETUP }
        .checker()
        .threads(2)
        .finish_when(HasDiscoveries::AnyFailures);
    let checker = checker.spawn_bfs().join();
    let found = LAWS.iter().find_map(|law| {
        let path = checker.discovery(law)?.into_actions();
        Some(format!("{law}: {path:?}"))
    });
    if mutant.is_none() {
        assert!(
            checker.discovery("the last revision is applied").is_some(),
            "the model never gets anywhere"
        );
    }
    (checker.unique_state_count(), found)
}

#[test]
fn no_order_of_events_loses_a_configuration() {
    let (states, found) = broken(None);
    assert_eq!(found, None);
    println!("{states} states");
}

#[test]
fn every_guard_is_needed() {
    for mutant in [
        Mutant::Unconfirmed,
        Mutant::GapIgnored,
        Mutant::LeaseIgnored,
        Mutant::AnswerUnchecked,
        Mutant::SameGrant,
        Mutant::NeverDone,
    ] {
        let (_, found) = broken(Some(mutant));
        println!(
            "{mutant:?} violates {}",
            found.expect("nothing showed the bug")
        );
    }
}
