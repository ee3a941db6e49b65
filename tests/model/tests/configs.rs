//! Checks every order of events in which plugin configurations can get into Kong, and that each
//! guard is needed.

use kctl_model::configs::{Mutant, Setup};
use stateright::{Checker, HasDiscoveries, Model as _};

const SETUP: Setup = Setup {
    revisions: 2,
    changes: 2,
    silences: 2,
    restarts: 1,
    mutant: None,
};
const INVARIANTS: [&str; 3] = ["changes stay", "the newest stays", "applied is there"];

/// Checks the model. Returns its number of states, and the first violated invariant with the
/// actions that lead to it.
fn check_model(mutant: Option<Mutant>) -> (usize, Option<String>) {
    let checker = Setup { mutant, ..SETUP }
        .checker()
        .threads(2)
        .finish_when(HasDiscoveries::AnyFailures);
    let checker = checker.spawn_bfs().join();
    let violation = INVARIANTS.iter().find_map(|invariant| {
        let path = checker.discovery(invariant)?.into_actions();
        Some(format!("{invariant}: {path:?}"))
    });
    if mutant.is_none() {
        assert!(
            checker.discovery("the last revision is applied").is_some(),
            "the model never gets anywhere"
        );
    }
    (checker.unique_state_count(), violation)
}

#[test]
fn no_order_of_events_loses_a_configuration() {
    let (states, violation) = check_model(None);
    assert_eq!(violation, None);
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
        let (_, violation) = check_model(Some(mutant));
        println!(
            "{mutant:?} violates {}",
            violation.expect("nothing showed the bug")
        );
    }
}
