//! Sets values whose effect on clients the leader watches, and takes them back.

use std::collections::BTreeSet;

use kctl_admission::revision::routes_of;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::routes::{RouteKey, RouteScope};
use kctl_rollout::route_watches::collect_scopes;
use kctl_state::state::Command;
use kctl_state::state::configs::RevisionWatch;
use kctl_state::state::operation::TrafficCheck;
use serde_json::json;

use super::ConfigStore;
use super::kong::{LIMIT, PLACES, Place, WINDOW};
use super::leader::{ConfigCommand, Refusal, plan_command};
use crate::clients::CHANGED_ROUTES;
use crate::control::group;
use crate::world::World;

/// Values that no random command has. The harmful one does what the node's clients say, and the
/// failing one fails the route of its configuration.
const GOOD_LIMIT: u64 = 101;
const HARMFUL_LIMIT: u64 = 102;
const FAILING_LIMIT: u64 = 103;
/// The places of the bundled plugin, which every node has. They are on the [`CHANGED_ROUTES`].
const TESTED_PLACES: [Place; 2] = [PLACES[2], PLACES[3]];

/// Sets one field on one route.
#[derive(Clone, Copy, Debug)]
pub struct Edit {
    /// An index into [`CHANGED_ROUTES`].
    pub route: usize,
    field: &'static str,
    value: u64,
}

impl Edit {
    pub fn of_limit(route: usize, is_failing: bool) -> Self {
        Self {
            route,
            field: LIMIT,
            value: if is_failing {
                FAILING_LIMIT
            } else {
                GOOD_LIMIT
            },
        }
    }

    /// A harmless edit of another field.
    pub fn of_window(route: usize, value: u64) -> Self {
        Self {
            route,
            field: WINDOW,
            value,
        }
    }

    pub fn is_failing(self) -> bool {
        self.field == LIMIT && self.value == FAILING_LIMIT
    }
}

impl ConfigStore {
    pub fn has(&self, edit: Edit) -> bool {
        let row = self.kong.find(TESTED_PLACES[edit.route]);
        row.is_some_and(|(_, row)| row.values[edit.field] == edit.value)
    }

    pub fn has_harmful_value(&self) -> bool {
        self.has(build_checked_edit(true))
    }

    pub fn list_failing_routes(&self) -> BTreeSet<RouteKey> {
        let routes = CHANGED_ROUTES.into_iter().enumerate();
        let failing = routes.filter(|(route, _)| self.has(Edit::of_limit(*route, true)));
        failing.map(|(_, key)| key).collect()
    }
}

fn build_checked_edit(is_harmful: bool) -> Edit {
    Edit {
        value: if is_harmful {
            HARMFUL_LIMIT
        } else {
            GOOD_LIMIT
        },
        ..Edit::of_limit(0, false)
    }
}

/// Sets a value that may affect all [`CHANGED_ROUTES`]. Returns the number of the revision.
pub fn set_checked_value(world: &mut World, is_harmful: bool) -> u32 {
    let edit = build_checked_edit(is_harmful);
    let mut command = build_edit(world, edit, TrafficCheck::Enforce, None).unwrap();
    let Some(Command::SetConfigs { revision, .. }) = &mut command else {
        unreachable!("the value is new");
    };
    revision.watch.as_mut().unwrap().scopes = [RouteScope::default()].into();
    let number = revision.number;
    world.propose(world.leader, Vec::from_iter(command), None);
    number
}

/// The command that stores the edit; `None` if it changes nothing. A step has a `request_id`.
pub fn build_edit(
    world: &mut World,
    edit: Edit,
    check: TrafficCheck,
    request_id: Option<String>,
) -> Result<Option<Command>, Fault> {
    let command = ConfigCommand::Set(TESTED_PLACES[edit.route], edit.field, json!(edit.value));
    build_revision(world, command, check, request_id)
}

pub fn build_way_back(
    world: &mut World,
    reverts: u32,
    plugins: BTreeSet<String>,
    request_id: String,
) -> Result<Option<Command>, Fault> {
    let command = ConfigCommand::WayBack(reverts, plugins);
    build_revision(world, command, TrafficCheck::Off, Some(request_id))
}

fn build_revision(
    world: &mut World,
    command: ConfigCommand,
    check: TrafficCheck,
    request_id: Option<String>,
) -> Result<Option<Command>, Fault> {
    let plan = plan_command(world, command).map_err(|refusal| match refusal {
        Refusal::Unavailable => Fault::new(Code::ADMIN_API_UNREACHABLE, "no agent compares"),
        Refusal::Conflicts(_) => Fault::new(Code::UNDO_CONFLICT, "changed since"),
        Refusal::Rejected(why) => Fault::new(Code::CONFIG_REJECTED, why),
    })?;
    if !plan.has_effect {
        return Ok(None);
    }
    let mut revision = Box::new(plan.build_revision(world.next_serial()));
    revision.watch = Some(RevisionWatch {
        check,
        scopes: collect_scopes(plan.changes.iter().map(routes_of)),
        ..RevisionWatch::default()
    });
    if let Some(id) = request_id {
        revision.request.id = id;
    }
    world.config_store.plans.insert(revision.set, plan);
    Ok(Some(Command::SetConfigs {
        group: group(),
        revision,
    }))
}
