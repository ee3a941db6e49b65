//! A second writer of Kong's plugin configurations, such as decK or a person with the Admin API.
//!
//! It knows nothing of kctl, so the rows that it writes whole lack kctl's tag.

use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use serde_json::json;

use super::kong::{ENABLED, FIELDS, PLACES, Place, Row, SECRET, TAGS};
use super::users::{draw_row, edit_at_random};
use crate::control::group;
use crate::world::World;

/// The chance that a row which is written anew keeps its id, and the chance that it keeps its values.
const KEEP_CHANCE: f64 = 0.5;
/// The chance that a deployed file has a configuration in a place.
const IN_FILE_CHANCE: f64 = 0.7;

#[derive(Clone, Copy)]
enum Act {
    Edit,
    Disable,
    Delete,
    CreateAnew,
    DeployFile,
}

const ACT_WEIGHTS: [(Act, u32); 5] = [
    (Act::Edit, 8),
    (Act::Disable, 2),
    (Act::Delete, 3),
    (Act::CreateAnew, 4),
    (Act::DeployFile, 1),
];

pub(super) fn act_as_other_writer(world: &mut World) {
    let mut places = PLACES.to_vec();
    places.retain(|place| {
        let plugin = place.custom_plugin();
        plugin.is_none_or(|plugin| world.accepts_entities_of(&plugin))
    });
    let rng = &mut world.config_rng;
    let place = *places.choose(rng).unwrap();
    let (act, _) = ACT_WEIGHTS.choose_weighted(rng, |act| act.1).unwrap();
    let present = world.config_store.kong.find(place);
    let present = present.map(|(id, row)| (id.clone(), row.clone()));

    match (act, present) {
        (Act::Edit, Some((id, mut row))) => {
            let field = edit_at_random(&mut row, rng);
            row.store(field, &row.values[field].clone(), world.next_serial());
            world.count("other writer: edited");
            put_by_hand(world, &id, row);
        }
        (Act::Disable, Some((id, mut row))) => {
            row.values.insert(ENABLED, json!(false));
            world.count("other writer: disabled");
            put_by_hand(world, &id, row);
        }
        (Act::Delete, Some(_)) => {
            world.count("other writer: deleted");
            delete_by_hand(world, place);
        }
        (Act::CreateAnew, _) => {
            world.count("other writer: created anew");
            create_anew(world, place);
        }
        (Act::DeployFile, _) => {
            world.count("other writer: deployed a file");
            for place in places {
                if world.config_rng.random_bool(IN_FILE_CHANCE) {
                    create_anew(world, place);
                } else {
                    delete_by_hand(world, place);
                }
            }
        }
        (Act::Edit | Act::Disable | Act::Delete, None) => {}
    }
}

/// Replaces the row in this place, or fills the place. The id and the values may stay.
fn create_anew(world: &mut World, place: Place) {
    let kong = &world.config_store.kong;
    let last_deleted = || kong.deleted.iter().rfind(|(_, row)| row.place == place);
    let (mut id, mut row) = match kong.find(place).or_else(last_deleted) {
        Some((id, row)) => (id.clone(), row.clone()),
        None => (place.derive_id(), Row::with_defaults(place)),
    };
    if !world.config_rng.random_bool(KEEP_CHANCE) {
        id = format!("30000000-0000-4000-8000-{:012}", world.next_serial());
    }
    if !world.config_rng.random_bool(KEEP_CHANCE) {
        row = draw_row(place, &mut world.config_rng);
        for field in FIELDS {
            row.store(field, &row.values[field].clone(), world.next_serial());
        }
    }
    if row.values[SECRET].is_null() {
        row.generate_secret(world.next_serial());
    }
    row.values.insert(TAGS, json!([]));
    delete_by_hand(world, place);
    put_by_hand(world, &id, row);
}

fn put_by_hand(world: &mut World, id: &str, row: Row) {
    world.add_trace(|| format!("another writer puts {id}: {row:?}"));
    let entity = row.place.custom_plugin().map(|name| (id.to_owned(), name));
    world.entities.extend(entity);
    let configs = world.cluster.groups.get(&group()).map(|own| &own.configs);
    world
        .config_store
        .write_without_revision(id, Some(row), configs);
}

fn delete_by_hand(world: &mut World, place: Place) {
    if let Some((id, _)) = world.config_store.kong.find(place) {
        world.delete_entity_by_hand(id.clone());
    }
}
