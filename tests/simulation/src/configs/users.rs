//! How simulated users change plugin configurations through kctl.
//!
//! A user first gets a plan, which stays a *draft* while kctl would rehearse it. A later event
//! proposes it as a revision. So other users and other writers can come in between.

use kctl_admission::configs::ensure_not_busy;
use kctl_kong_config::compare::{Action, EntityChange};
use kctl_state::state::Command;
use kctl_state::state::configs::is_suspended;
use kctl_state::state::maintenance::GroupChange;
use kctl_state::state::model::Group;
use rand::RngExt as _;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use serde_json::{Value, json};

use super::kong::{ENABLED, FIELDS, MINUTES, PIN, PLACES, Place, Row, SECRET, TAGS, TIERS, WINDOW};
use super::leader::{ConfigCommand, Plan, Refusal};
use crate::configs::fixes::run_overwrite;
use crate::configs::leader::plan_command;
use crate::control::group;
use crate::invariants::{CheckResult, require};
use crate::maintenance::change_group;
use crate::world::World;

/// So many users can have a draft at the same time.
const USERS: usize = 2;
/// Values come from a small range, so that writers sometimes agree, or restore a former value.
const VALUES: std::ops::RangeInclusive<u64> = 1..=9;
const DEFAULT_VALUE_CHANCE: f64 = 0.2;
/// For each flag of a command, and each configuration that a file may have.
const FLAG_CHANCE: f64 = 0.4;
/// The chance that a user switches healing on. It is low because healing excuses most writes.
const HEAL_CHANCE: f64 = 0.2;

#[derive(Clone, Copy)]
enum Verb {
    Set,
    SetOldName,
    Restore,
    Adopt,
    Delete,
    Apply,
    Undo,
    UndoNewest,
    ReturnTo,
}

const VERB_WEIGHTS: [(Verb, u32); 9] = [
    (Verb::Set, 8),
    (Verb::SetOldName, 1),
    (Verb::Restore, 1),
    (Verb::Adopt, 1),
    (Verb::Delete, 2),
    (Verb::Apply, 3),
    (Verb::Undo, 5),
    (Verb::UndoNewest, 1),
    (Verb::ReturnTo, 2),
];

/// A field with a new value, which is null for the default.
pub fn draw_assignment(rng: &mut SmallRng) -> (&'static str, Value) {
    match *FIELDS.choose(rng).unwrap() {
        ENABLED => (ENABLED, json!(rng.random::<bool>())),
        field if field != SECRET && rng.random_bool(DEFAULT_VALUE_CHANCE) => (field, Value::Null),
        field @ (PIN | SECRET) => (field, json!(format!("v{}", rng.random_range(VALUES)))),
        TIERS => (
            TIERS,
            json!([rng.random_range(VALUES), rng.random_range(VALUES)]),
        ),
        field => (field, json!(rng.random_range(VALUES))),
    }
}

/// Returns the field that it has edited.
pub fn edit_at_random(row: &mut Row, rng: &mut SmallRng) -> &'static str {
    let (field, mut value) = draw_assignment(rng);
    if value.is_null() {
        value = Row::with_defaults(row.place).values[field].clone();
    }
    row.values.insert(field, value);
    field
}

pub fn draw_row(place: Place, rng: &mut SmallRng) -> Row {
    let mut row = Row::with_defaults(place);
    edit_at_random(&mut row, rng);
    edit_at_random(&mut row, rng);
    row
}

impl ConfigCommand {
    fn label(&self) -> &'static str {
        match self {
            Self::Set(..) => "command: config set",
            Self::Restore(_) => "command: config set --restore",
            Self::Adopt(_) => "command: config adopt",
            Self::Delete(_) => "command: config delete",
            Self::Apply { .. } => "command: apply",
            Self::Undo { overwrites, .. } | Self::UndoNewest { overwrites } if *overwrites => {
                "command: undo --overwrite"
            }
            Self::Undo { .. } | Self::UndoNewest { .. } => "command: undo",
            Self::WayBack(..) => "way back",
            Self::ReturnTo(_) => "command: undo --to",
        }
    }

    /// A running operation on a plugin does not hold up an undo or a repair.
    fn waits_for_operations(&self) -> bool {
        matches!(
            self,
            Self::Set(..) | Self::Adopt(_) | Self::Delete(_) | Self::Apply { .. }
        )
    }
}

fn group_at_leader(world: &World) -> Option<&Group> {
    world.members[world.leader].state.groups.get(&group())
}

pub(super) fn choose_healing(world: &mut World) {
    let heals = world.config_rng.random_bool(HEAL_CHANCE);
    let record = group_at_leader(world);
    if record.is_some_and(|record| record.configs.heal != heals) {
        let change = GroupChange::HealConfigs(heals);
        change_group(world, world.leader, "drift treated in another way", change);
    }
}

pub(super) fn start_random_command(world: &mut World) -> CheckResult {
    match draw_command(world) {
        Some(command) => start_command(world, command),
        None => Ok(()),
    }
}

fn draw_command(world: &mut World) -> Option<ConfigCommand> {
    let state = &world.members[world.leader].state;
    let record = state.groups.get(&group())?;
    let mut places = PLACES.to_vec();
    places.retain(|place| {
        let plugin = place.custom_plugin();
        plugin.is_none_or(|plugin| record.plugins.contains_key(&plugin))
            && !is_suspended(state, record, place.plugin)
    });
    let rng = &mut world.config_rng;
    let place = *places.choose(rng)?;
    let overwrites = rng.random_bool(FLAG_CHANCE);

    let (verb, _) = VERB_WEIGHTS.choose_weighted(rng, |verb| verb.1).unwrap();
    Some(match verb {
        Verb::Set => {
            let (field, value) = draw_assignment(rng);
            ConfigCommand::Set(place, field, value)
        }
        Verb::SetOldName => ConfigCommand::Set(place, MINUTES, json!(rng.random_range(VALUES))),
        Verb::Restore => ConfigCommand::Restore(place),
        Verb::Adopt => {
            world.config_store.kong.find(place)?;
            ConfigCommand::Adopt(place)
        }
        Verb::Delete => {
            let set = &world.config_store.plans[&record.configs.newest()?.set].set;
            let mut entries = set.entries.iter();
            let entry = entries.find(|entry| Row::of_entry(entry).place == place)?;
            ConfigCommand::Delete(entry.id.clone()?)
        }
        Verb::Apply => {
            places.retain(|other| *other == place || rng.random_bool(FLAG_CHANCE));
            ConfigCommand::Apply {
                rows: places.iter().map(|place| draw_row(*place, rng)).collect(),
                prunes: rng.random_bool(FLAG_CHANCE),
                adopts: rng.random_bool(FLAG_CHANCE),
            }
        }
        Verb::Undo => {
            let revision = record.configs.revisions.choose(rng)?;
            let change = record.change_of_revision(revision.number)?.number;
            ConfigCommand::Undo { change, overwrites }
        }
        Verb::UndoNewest => ConfigCommand::UndoNewest { overwrites },
        Verb::ReturnTo => ConfigCommand::ReturnTo(record.configs.revisions.choose(rng)?.number),
    })
}

/// Plans the command, and keeps the plan as a draft.
fn start_command(world: &mut World, command: ConfigCommand) -> CheckResult {
    world.count("plans asked for");
    match plan_command(world, command.clone()) {
        Ok(plan) => return keep_draft(world, plan),
        Err(Refusal::Unavailable) => world.count("plan refused: no command can run now"),
        Err(Refusal::Rejected(why)) => {
            world.add_trace(|| format!("{command:?} is rejected: {why}"));
            world.count("plan refused: other reason");
        }
        Err(Refusal::Conflicts(conflicts)) => {
            world.add_trace(|| format!("{command:?} stops at {conflicts:?}"));
            world.count("plan refused: undo conflicts");
            return run_overwrite(world, command);
        }
    }
    Ok(())
}

pub(super) fn keep_draft(world: &mut World, plan: Plan) -> CheckResult {
    world.add_trace(|| {
        format!(
            "on revision {}, a user plans {}",
            plan.base,
            describe_plan(&plan)
        )
    });
    check_plan_keeps_to_command(world, &plan)?;
    if plan.has_effect && world.config_store.drafts.len() < USERS {
        world.config_store.drafts.push(plan);
    }
    Ok(())
}

/// Checks that a `config set` updates only the field that it names, and an undo only the fields
/// of its revision (C4).
fn check_plan_keeps_to_command(world: &World, plan: &Plan) -> CheckResult {
    let configs = &group_at_leader(world).unwrap().configs;
    let undone = plan.reverts.and_then(|number| configs.revision(number));
    let named: Vec<_> = match (&plan.command, undone) {
        (ConfigCommand::Set(place, MINUTES, _), _) => vec![(*place, WINDOW)],
        (ConfigCommand::Set(place, field, _), _) => vec![(*place, *field)],
        (_, Some(undone)) => {
            let shown = world.config_store.plans[&undone.set].shown.iter();
            shown.map(|line| (line.place, line.field)).collect()
        }
        _ => return Ok(()),
    };
    // An update without an entry repeats an earlier revision that Kong still lacks.
    let updates = plan.changes.iter();
    for change in updates.filter(|own| own.action == Action::Update && own.entry.is_some()) {
        let place = Place::of_scope(&change.plugin, &change.names);
        if undone.is_some() && world.config_store.laws.misattributed.contains(&place) {
            continue;
        }
        for path in change.fields.iter().map(|field| field.path.as_str()) {
            let path = if path == MINUTES { WINDOW } else { path };
            require("C4", path == TAGS || named.contains(&(place, path)), || {
                format!("{:?} plans to change {path} of {place:?}", plan.command)
            })?;
        }
    }
    Ok(())
}

/// Proposes one of the drafts. Like the leader, it plans again if another revision has come.
pub(super) fn propose_draft(world: &mut World) -> CheckResult {
    let drafts = &mut world.config_store.drafts;
    if drafts.is_empty() {
        return Ok(());
    }
    let plan = drafts.remove(world.config_rng.random_range(0..drafts.len()));
    let newest = group_at_leader(world).and_then(|own| own.configs.newest());
    if newest.map_or(0, |revision| revision.number) != plan.base {
        world.count("plan made again after another user's");
        return start_command(world, plan.command);
    }
    let plugins = plan.changes.iter().map(|change| change.plugin.as_str());
    let is_busy = world.members[world.leader].view(world.now, |sources| {
        ensure_not_busy(sources, &group(), plugins).is_err()
    });
    if is_busy && plan.command.waits_for_operations() {
        return Ok(());
    }

    let revision = Box::new(plan.build_revision(world.next_serial()));
    world.add_trace(|| format!("revision {} is {}", revision.number, describe_plan(&plan)));
    world.count("configurations set");
    world.count(plan.command.label());
    world.config_store.plans.insert(revision.set, plan);
    let command = Command::SetConfigs {
        group: group(),
        revision,
    };
    world.propose(world.leader, vec![command], None);
    Ok(())
}

fn describe_plan(plan: &Plan) -> String {
    let changes = Vec::from_iter(plan.changes.iter().map(describe_change));
    format!("{:?}: {}", plan.command, changes.join(", "))
}

fn describe_change(change: &EntityChange) -> String {
    let place = Place::of_scope(&change.plugin, &change.names);
    let mut text = format!("{:?} {place:?} {}", change.action, change.id);
    for field in &change.fields {
        text += &format!(" {}:{}->{}", field.path, field.old, field.new);
    }
    text
}
