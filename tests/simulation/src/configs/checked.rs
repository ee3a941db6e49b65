//! Sets a value whose effect on clients the leader watches.

use kctl_protocol::routes::RouteScope;
use kctl_state::state::Command;
use kctl_state::state::configs::RevisionWatch;
use kctl_state::state::operation::TrafficCheck;
use serde_json::json;

use super::ConfigStore;
use super::kong::{LIMIT, PLACES};
use super::leader::ConfigCommand;
use crate::configs::leader::plan_command;
use crate::control::group;
use crate::world::World;

/// Values that no random command has.
const GOOD_LIMIT: u64 = 101;
const HARMFUL_LIMIT: u64 = 102;
/// A place of the bundled plugin, which every node has.
const TESTED_PLACE: usize = 2;

impl ConfigStore {
    pub fn has_harmful_value(&self) -> bool {
        let row = self.kong.find(PLACES[TESTED_PLACE]);
        row.is_some_and(|(_, row)| row.values[LIMIT] == HARMFUL_LIMIT)
    }
}

/// Returns the number of the revision.
pub fn set_checked_value(world: &mut World, is_harmful: bool) -> u32 {
    let limit = if is_harmful {
        HARMFUL_LIMIT
    } else {
        GOOD_LIMIT
    };
    let command = ConfigCommand::Set(PLACES[TESTED_PLACE], LIMIT, json!(limit));
    let plan = plan_command(world, command).unwrap();
    let mut revision = Box::new(plan.build_revision(world.next_serial()));
    revision.watch = Some(RevisionWatch {
        check: TrafficCheck::Enforce,
        scopes: [RouteScope::default()].into(),
        ..RevisionWatch::default()
    });
    let number = revision.number;
    world.config_store.plans.insert(revision.set, plan);
    let command = Command::SetConfigs {
        group: group(),
        revision,
    };
    world.propose(world.leader, vec![command], None);
    number
}
