//! Laws that hold for every configuration, tested against the Kong in memory.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use serde_json::{Map, Value};

use crate::canonical::{canonical, minimal};
use crate::compare::{Action, Comparison, Input, Row, compare};
use crate::entry::Entry;
use crate::export::export;
use crate::fake::{Kong, entries, objects};
use crate::order::{Write, order};
use crate::schema::Schema;
use crate::scope::{Index, Objects};
use crate::secret::Secrets;

/// A Kong together with what its owner knows.
#[derive(Clone)]
struct World {
    kong: Kong,
    schemas: BTreeMap<String, Schema>,
    objects: Objects,
    owned: BTreeSet<String>,
}

impl World {
    fn new() -> Self {
        let kong = Kong::new();
        let schemas = kong
            .schemas
            .iter()
            .map(|(name, json)| (name.clone(), Schema::parse(json).unwrap()));
        Self {
            schemas: schemas.collect(),
            objects: objects(),
            owned: BTreeSet::new(),
            kong,
        }
    }

    fn compare<'a>(&self, wanted: impl IntoIterator<Item = (usize, &'a Entry)>) -> Comparison {
        compare(&Input {
            wanted: wanted.into_iter().collect(),
            live: &self
                .kong
                .rows()
                .into_iter()
                .filter_map(Row::new)
                .collect::<Vec<_>>(),
            schemas: &self.schemas,
            objects: &self.objects,
            owned: &self.owned,
            adopt: false,
            delete: true,
        })
    }

    fn write(&mut self, write: &Write) -> Result<(), TestCaseError> {
        match &write.body {
            Some(body) => self
                .kong
                .put(&write.id, &body.to_value())
                .map_err(TestCaseError::fail)?,
            None => self.kong.delete(&write.id),
        }
        Ok(())
    }

    /// Brings Kong to the wanted state, which must need no second attempt.
    fn apply(&mut self, wanted: &[Entry]) -> Result<Comparison, TestCaseError> {
        let comparison = self.compare(wanted.iter().enumerate());
        prop_assert_eq!(&comparison.problems, &[]);
        for write in order(&comparison.changes) {
            self.write(&write)?;
        }
        self.owned = comparison.ids.values().cloned().collect();
        Ok(comparison)
    }
}

fn two_states() -> impl Strategy<Value = (Vec<Entry>, Vec<Entry>)> {
    let schemas = Kong::new().schemas;
    (entries(&schemas), entries(&schemas))
}

fn configs(entries: &[Entry]) -> impl Iterator<Item = (&str, Value)> {
    entries
        .iter()
        .map(|entry| (entry.name.as_str(), entry.config.to_value()))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_canonical_configuration_stays_the_same((entries, _) in two_states()) {
        let world = World::new();
        for (name, config) in configs(&entries) {
            let once = canonical(&world.schemas[name], config.as_object().unwrap());
            prop_assert_eq!(&canonical(&world.schemas[name], &once), &once);
            let short = minimal(&world.schemas[name], &once);
            prop_assert_eq!(&canonical(&world.schemas[name], &short), &once);
        }
    }

    #[test]
    fn nothing_differs_after_the_changes_are_applied((first, second) in two_states()) {
        let mut world = World::new();
        for wanted in [&first, &second] {
            world.apply(wanted)?;
            let again = world.compare(wanted.iter().enumerate());
            prop_assert_eq!(&again.changes, &[]);
            prop_assert_eq!(&again.problems, &[]);
            prop_assert_eq!(again.unchanged, wanted.len());
            prop_assert_eq!(world.kong.plugins.len(), wanted.len());
        }
    }

    #[test]
    fn applying_an_export_changes_nothing((wanted, _) in two_states()) {
        let mut world = World::new();
        world.apply(&wanted)?;
        let objects = Index::new(&world.objects);
        let export = |row: &Value| {
            let schema = world.schemas.get(row["name"].as_str()?);
            export(row.as_object()?, schema, &Secrets::new(schema), &objects)
        };
        let exported: Vec<Entry> = world.kong.rows().iter().filter_map(export).collect();
        let comparison = world.compare(exported.iter().enumerate());
        prop_assert_eq!(&comparison.problems, &[]);
        prop_assert_eq!(&comparison.changes, &[]);
    }

    #[test]
    fn the_order_of_the_entries_does_not_matter(
        (first, second) in two_states(), shuffled in Just((0..12).collect::<Vec<usize>>()).prop_shuffle(),
    ) {
        let mut world = World::new();
        world.apply(&first)?;
        let shuffled = shuffled.into_iter().filter_map(|index| Some((index, second.get(index)?)));
        prop_assert_eq!(world.compare(shuffled), world.compare(second.iter().enumerate()));
    }

    /// The fake Kong rejects a write that makes two entities share a scope or an instance name.
    #[test]
    fn the_writes_can_start_again_after_any_of_them((first, second) in two_states()) {
        let mut world = World::new();
        world.apply(&first)?;
        let writes = order(&world.compare(second.iter().enumerate()).changes);
        for stop in 0..=writes.len() {
            let mut world = world.clone();
            for write in writes.iter().take(stop).chain(&writes) {
                world.write(write)?;
            }
            world.owned.extend(world.kong.plugins.keys().cloned());
            prop_assert_eq!(&world.compare(second.iter().enumerate()).changes, &[]);
        }
    }

    /// An entity is what has a plugin and a scope. It may be missing for a moment if its id changes.
    #[test]
    fn every_entity_is_in_its_old_or_new_state_after_each_write((first, second) in two_states()) {
        let mut world = World::new();
        world.apply(&first)?;
        let changes = world.compare(second.iter().enumerate()).changes;
        let mut done = world.clone();
        done.apply(&second)?;
        let old = by_scope(&world.kong);
        let new = by_scope(&done.kong);
        let recreated: BTreeSet<String> = changes
            .iter()
            .filter(|change| change.action == Action::Delete)
            .filter_map(|change| Some(scope(world.kong.plugins.get(&change.id)?)))
            .collect();
        for write in order(&changes) {
            world.write(&write)?;
            let present = by_scope(&world.kong);
            for (scope, entity) in &present {
                let is_new = new.get(scope).is_some_and(|new| {
                    let mut nameless = new.clone();
                    nameless.insert("instance_name".to_owned(), Value::Null);
                    new == entity || nameless == *entity
                });
                prop_assert!(is_new || old.get(scope) == Some(entity), "{scope} has a third state: {entity:?}");
            }
            for scope in old.keys().filter(|scope| new.contains_key(*scope) && !present.contains_key(*scope)) {
                prop_assert!(recreated.contains(scope), "{scope} is missing");
            }
        }
    }
}

fn by_scope(kong: &Kong) -> BTreeMap<String, Map<String, Value>> {
    kong.plugins
        .values()
        .map(|entity| (scope(entity), entity.clone()))
        .collect()
}

fn scope(entity: &Map<String, Value>) -> String {
    ["name", "service", "route", "consumer"]
        .map(|field| entity[field].to_string())
        .join(" ")
}
