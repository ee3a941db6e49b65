//! Lets changes of every kind overlap under traffic, with or without faults.
//!
//! The laws (I34):
//!
//! - A change after which a busy route answers only 5xx never succeeds, and is taken back once the
//!   faults end.
//! - A harmless change is never taken back for the harm of another. On a route that both have, that
//!   holds only for values that come seconds apart, and without faults.
//! - A change that has ended is whole, or absent, or says what remains.
//! - Without faults, every change ends within [`MAX_CALM_ROUNDS`]. Other changes do not delay
//!   it beyond that.

mod plot;
mod trouble;

use kctl_protocol::change::ChangeOutcome;
use kctl_protocol::codes::Code;
use kctl_protocol::proto::v1;
use kctl_state::state::changes::progress;
use kctl_state::state::operation::TrafficCheck;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use crate::clients::{Clients, Harm};
use crate::configs::checked::{Edit, build_edit};
use crate::control::group;
use crate::harm::install_former_release;
use crate::invariants::{CheckResult, Violation, require};
use crate::traffic::serve;
use crate::world::World;
use plot::{Action, UserChange};
use trouble::Trouble;

const LAW: &str = "I34";
const MAX_ROUNDS: usize = 1_500;
/// Two minutes: three waves with their watches, and a way back.
const MAX_CALM_ROUNDS: usize = 240;
/// Values on one route can be told apart if they come so many rounds after each other.
const DISTINCT_ROUNDS: usize = 12;
const REQUEST_INTERVALS_MS: [u64; 3] = [50, 200, 1_000];
const CALM_CHANCE: f64 = 0.4;

/// Counters that must be raised in a large number of trials.
pub const REQUIRED_FAULTS: [&str; 10] = [
    "writer died before its report",
    "long outage of the Admin API",
    "member's clock stepped",
    "node's clock stepped",
    "all members restarted",
    "values taken back without a leader",
    "way back: configurations",
    "way back: release",
    "harmful change taken back",
    "harmless change stayed beside harm",
];

pub fn try_overlapping_changes(world: &mut World) -> CheckResult {
    prepare(world)?;
    let mut trouble = if world.rng.random_bool(CALM_CHANCE) {
        Trouble::default()
    } else {
        Trouble::draw(world)?
    };
    let clients = Clients {
        harm: Harm::FailsOneRoute,
        has_one_plugin_route: true,
        interval_ms: *REQUEST_INTERVALS_MS.choose(&mut world.rng).unwrap(),
        ..Clients::default()
    };
    serve(world, &clients)?;
    let mut changes = plot::draw(&mut world.rng);
    run(world, &mut changes, &mut trouble).map_err(|violation| {
        let every = clients.interval_ms;
        let trial = format!("{changes:?}, requests every {every} ms, {trouble:?}");
        Violation::new(violation.name, format!("{}; {trial}", violation.detail))
    })
}

/// Installs the plugins, and creates the configurations that the trial edits.
fn prepare(world: &mut World) -> CheckResult {
    install_former_release(world)?;
    plot::install_spare_plugin(world)?;
    for route in 0..2 {
        let command = build_edit(world, Edit::of_window(route, 1), TrafficCheck::Off, None);
        world.propose(world.leader, Vec::from_iter(command.unwrap()), None);
        world.converge()?;
    }
    Ok(())
}

fn run(world: &mut World, changes: &mut [UserChange], trouble: &mut Trouble) -> CheckResult {
    for round in 0..MAX_ROUNDS {
        trouble.advance(world, round)?;
        for change in changes.iter_mut().filter(|change| change.start <= round) {
            change.try_to_begin(world, round)?;
        }
        world.run_round()?;

        for index in 0..changes.len() {
            let change = &changes[index];
            let Some((number, began_in)) = change.begun else {
                continue;
            };
            if change.has_ended {
                continue;
            }
            let group = &world.cluster.groups[&group()];
            if progress::is_running(&world.cluster, group, group.change(number).unwrap()) {
                let is_overdue = trouble.is_calm() && round - began_in > MAX_CALM_ROUNDS;
                require(LAW, !is_overdue, || format!("change {number} does not end"))?;
            } else {
                check_end(world, changes, index, trouble)?;
                changes[index].has_ended = true;
            }
        }
        if changes.iter().all(|change| change.has_ended) && trouble.is_over(round) {
            return trouble.check_unattended_harm(world, changes);
        }
    }
    let waiting = &world.members[world.leader].waiting;
    Err(Violation::new(
        LAW,
        format!("changes still wait for {waiting:?}"),
    ))
}

fn check_end(
    world: &mut World,
    changes: &[UserChange],
    index: usize,
    trouble: &Trouble,
) -> CheckResult {
    let change = &changes[index];
    let (number, _) = change.begun.unwrap();
    let leader = &world.members[world.leader];
    let view = leader.view(world.now, |sources| {
        sources.change(&group(), number).unwrap()
    });
    let describe = |problem: &str| {
        let v1::ChangeView {
            outcome,
            error,
            remains,
            undo_error,
            ..
        } = &view;
        format!("change {number} {problem}: {outcome}, {error:?}, {remains:?}, {undo_error:?}")
    };

    let in_effect = Vec::from_iter(
        change
            .actions
            .iter()
            .map(|action| action.is_in_effect(world)),
    );
    match ChangeOutcome::parse(&view.outcome).unwrap() {
        // Later values replace those of a stream.
        ChangeOutcome::Succeeded if change.is_replaced => {}
        ChangeOutcome::Succeeded => {
            require(LAW, !in_effect.contains(&false), || {
                describe("is not whole")
            })?;
        }
        ChangeOutcome::Failed => {
            require(LAW, !in_effect.contains(&true), || {
                describe("is not absent")
            })?;
        }
        _ => {
            let names_rest = !view.remains.is_empty() || !view.missing.is_empty();
            require(LAW, names_rest, || describe("does not say what remains"))?;
            require(LAW, !trouble.is_calm() || change.is_replaced, || {
                describe("ended in halves without a fault")
            })?;
        }
    }

    if change.is_harmful() && change.is_checked {
        let mut harmful = change.actions.iter().filter(|action| action.is_harmful());
        let is_gone = harmful.all(|action| !action.is_in_effect(world));
        require(LAW, is_gone, || describe("still harms clients"))?;
        world.count("harmful change taken back");
    } else if !change.is_harmful() {
        let rivals = Vec::from_iter(changes.iter().filter(|other| other.is_harmful()));
        let is_distinct = rivals
            .iter()
            .all(|rival| can_tell_apart(change, rival, trouble));
        let is_blamed = view
            .error
            .iter()
            .any(|error| error.code == Code::ERRORS_ROSE);
        require(LAW, !is_blamed || !is_distinct, || describe("is harmless"))?;
        if !rivals.is_empty() {
            world.count(match is_blamed {
                true => "harmless change taken back beside harm on its route",
                false => "harmless change stayed beside harm",
            });
        }
    }
    Ok(())
}

fn can_tell_apart(harmless: &UserChange, harmful: &UserChange, trouble: &Trouble) -> bool {
    let harmed = harmful.actions.iter().filter(|action| action.is_harmful());
    let shares_route = harmed
        .map(Action::route)
        .any(|route| harmless.actions.iter().any(|own| own.route() == route));
    let are_values = [harmless, harmful]
        .iter()
        .all(|change| matches!(change.actions[..], [Action::Set(_)]));
    let rounds_apart = harmless.start.abs_diff(harmful.start);
    !shares_route || (are_values && trouble.is_calm() && rounds_apart >= DISTINCT_ROUNDS)
}
