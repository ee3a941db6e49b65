//! Draws the changes of a trial, and begins them. No two of them set the same thing, except those
//! of a *stream*: one user's harmless edits, every few seconds.

use kctl_protocol::proto::v1;
use kctl_state::state::Command;
use kctl_state::state::operation::TrafficCheck;
use rand::RngExt as _;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;

use crate::clients::{GOOD_VERSION, HARMFUL_VERSION, TESTED_PLUGIN};
use crate::configs::checked::{Edit, build_edit};
use crate::control::group;
use crate::harm::NODE_DEADLINE_MS;
use crate::invariants::CheckResult;
use crate::requests::{self, RequestOptions, digest, plugin};
use crate::steps::{StepRequest, build_apply};
use crate::traffic::{unchecked_policy, watched_policy};
use crate::world::World;

/// A plugin without configurations.
const SPARE_PLUGIN: usize = 1;
const SPARE_VERSION: u32 = 100;
const START_ROUNDS: std::ops::Range<usize> = 0..30;
const HARMFUL_CHANCE: f64 = 0.4;
const UNCHECKED_CHANCE: f64 = 0.2;
/// The chance that the next action joins the last change as another step.
const APPLY_CHANCE: f64 = 0.4;
const STREAM_CHANCE: f64 = 0.25;
/// A stream has an edit every three seconds, for longer than a watch lasts.
const STREAM_ROUNDS: usize = 6;
const STREAM_LENGTH: usize = 14;

#[derive(Clone, Copy, Debug)]
pub enum Action {
    Set(Edit),
    Upgrade { is_harmful: bool },
    RemoveSpare,
}

#[derive(Debug)]
pub struct UserChange {
    pub actions: Vec<Action>,
    pub is_checked: bool,
    /// A later change of a stream may replace its value.
    pub is_replaced: bool,
    /// The user tries it from this round on.
    pub start: usize,
    /// Its number, and the round in which the leader accepted it.
    pub begun: Option<(u32, usize)>,
    pub has_ended: bool,
}

pub fn draw(rng: &mut SmallRng) -> Vec<UserChange> {
    let mut actions = vec![
        Action::Set(Edit::of_limit(0, rng.random_bool(HARMFUL_CHANCE))),
        Action::Set(Edit::of_limit(1, rng.random_bool(HARMFUL_CHANCE))),
        Action::Set(Edit::of_window(0, 2)),
        Action::Upgrade {
            is_harmful: rng.random_bool(HARMFUL_CHANCE),
        },
        Action::RemoveSpare,
    ];
    actions.shuffle(rng);
    actions.truncate(rng.random_range(2..=actions.len()));

    let mut changes: Vec<UserChange> = Vec::new();
    for action in actions {
        let can_be_step = |action: &Action| !matches!(action, Action::RemoveSpare);
        match changes.last_mut() {
            Some(last)
                if last.is_checked
                    && last.actions.iter().chain([&action]).all(can_be_step)
                    && rng.random_bool(APPLY_CHANCE) =>
            {
                last.actions.push(action)
            }
            _ => {
                // Harm that stays would hide all that others do to the same route.
                let may_stay = !action.is_harmful();
                let is_checked = !(may_stay && rng.random_bool(UNCHECKED_CHANCE));
                changes.push(UserChange::new(
                    action,
                    is_checked,
                    rng.random_range(START_ROUNDS),
                ));
            }
        }
    }
    if rng.random_bool(STREAM_CHANCE) {
        let is_checked = !rng.random_bool(UNCHECKED_CHANCE);
        changes.extend((0..STREAM_LENGTH).map(|index| {
            let action = Action::Set(Edit::of_window(1, 2 + index as u64));
            UserChange {
                is_replaced: true,
                ..UserChange::new(action, is_checked, index * STREAM_ROUNDS)
            }
        }));
    }
    changes
}

pub fn install_spare_plugin(world: &mut World) -> CheckResult {
    let options = RequestOptions::new(world.next_serial(), unchecked_policy());
    let commands = world.members[world.leader].view(world.now, |sources| {
        requests::install(sources, &plugin(SPARE_PLUGIN), SPARE_VERSION, &options)
    });
    world.propose(world.leader, commands.unwrap(), None);
    world.converge()
}

impl Action {
    pub fn is_harmful(&self) -> bool {
        match self {
            Self::Set(edit) => edit.is_failing(),
            Self::Upgrade { is_harmful } => *is_harmful,
            Self::RemoveSpare => false,
        }
    }

    /// The index of the route that it affects.
    pub fn route(&self) -> usize {
        match self {
            Self::Set(edit) => edit.route,
            Self::Upgrade { .. } | Self::RemoveSpare => 0,
        }
    }

    fn version(&self) -> u32 {
        if self.is_harmful() {
            HARMFUL_VERSION
        } else {
            GOOD_VERSION
        }
    }

    /// Whether any Kong has it.
    pub fn is_in_effect(&self, world: &World) -> bool {
        let mut kongs = world.nodes.values().map(|node| &node.machine.kong);
        match self {
            Self::Set(edit) => world.config_store.has(*edit),
            Self::Upgrade { .. } => {
                let release = digest(&plugin(TESTED_PLUGIN), self.version());
                kongs.any(|kong| {
                    kong.loaded
                        .values()
                        .flatten()
                        .any(|own| own.digest == release)
                })
            }
            Self::RemoveSpare => {
                kongs.any(|kong| !kong.conf.listed.contains(&plugin(SPARE_PLUGIN)))
            }
        }
    }
}

impl UserChange {
    fn new(action: Action, is_checked: bool, start: usize) -> Self {
        Self {
            actions: vec![action],
            is_checked,
            is_replaced: false,
            start,
            begun: None,
            has_ended: false,
        }
    }

    pub fn is_harmful(&self) -> bool {
        self.actions.iter().any(Action::is_harmful)
    }

    /// The leader rejects the command during some faults. The user then repeats it.
    pub fn try_to_begin(&mut self, world: &mut World, round: usize) -> CheckResult {
        if self.begun.is_some() {
            return Ok(());
        }
        world.run_control_plane()?;
        let Some(commands) = self.build_commands(world) else {
            return Ok(());
        };
        let find_newest = |world: &World| {
            world.cluster.groups[&group()]
                .changes
                .last()
                .unwrap()
                .number
        };
        let former = find_newest(world);
        world.propose(world.leader, commands, None);
        world.run_control_plane()?;
        self.begun = (find_newest(world) > former).then_some((former + 1, round));
        Ok(())
    }

    fn build_commands(&self, world: &mut World) -> Option<Vec<Command>> {
        let policy = v1::RolloutPolicy {
            node_deadline_ms: NODE_DEADLINE_MS,
            no_traffic_check: !self.is_checked,
            ..watched_policy()
        };
        let options = RequestOptions::new(world.next_serial(), policy.clone());
        let leader = &world.members[world.leader];
        match &self.actions[..] {
            [Action::Set(edit)] => {
                let check = if self.is_checked {
                    TrafficCheck::Enforce
                } else {
                    TrafficCheck::Off
                };
                Some(vec![build_edit(world, *edit, check, None).ok()??])
            }
            [upgrade @ Action::Upgrade { .. }] => leader.view(world.now, |sources| {
                requests::install(sources, &plugin(TESTED_PLUGIN), upgrade.version(), &options)
            }),
            [Action::RemoveSpare] => leader.view(world.now, |sources| {
                requests::remove(sources, &plugin(SPARE_PLUGIN), &options)
            }),
            actions => {
                let steps = actions.iter().map(|action| match action {
                    Action::Set(edit) => StepRequest::Configure(*edit),
                    _ => StepRequest::upgrade(action.version(), policy.clone()),
                });
                Some(build_apply(world, steps.collect()))
            }
        }
    }
}
