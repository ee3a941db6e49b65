//! Property tests of comparing, ordering and writing: random entries are applied to the fake Kong.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use serde_json::{Map, Value};

use crate::canonical::{canonicalize, minimize};
use crate::compare::{Action, ComparisonInput, ConfigComparison, Row, compare};
use crate::entry::ConfigEntry;
use crate::export::export;
use crate::fake::{Kong, entries, objects};
use crate::order::{Write, order};
use crate::schema::Schema;
use crate::scope::{ScopeIndex, ScopeObjects};
use crate::secret::Secrets;

/// A fake Kong, and the ids that kctl manages in it.
#[derive(Clone)]
struct Fixture {
    kong: Kong,
    schemas: BTreeMap<String, Schema>,
    objects: ScopeObjects,
    owned: BTreeSet<String>,
}

impl Fixture {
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

    fn compare<'a>(
        &self,
        wanted: impl IntoIterator<Item = (usize, &'a ConfigEntry)>,
    ) -> ConfigComparison {
        compare(&ComparisonInput {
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
    fn apply(&mut self, wanted: &[ConfigEntry]) -> Result<ConfigComparison, TestCaseError> {
        let comparison = self.compare(wanted.iter().enumerate());
        prop_assert_eq!(&comparison.problems, &[]);
        for write in order(&comparison.changes) {
            self.write(&write)?;
        }
        self.owned = comparison.ids.values().cloned().collect();
        Ok(comparison)
    }
}

fn two_entry_sets() -> impl Strategy<Value = (Vec<ConfigEntry>, Vec<ConfigEntry>)> {
    let schemas = Kong::new().schemas;
    (entries(&schemas), entries(&schemas))
}

fn configs(entries: &[ConfigEntry]) -> impl Iterator<Item = (&str, Value)> {
    entries
        .iter()
        .map(|entry| (entry.name.as_str(), entry.config.to_value()))
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 48,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn canonicalizing_is_idempotent_and_undoes_minimizing((entries, _) in two_entry_sets()) {
        let fixture = Fixture::new();
        for (name, config) in configs(&entries) {
            let once = canonicalize(&fixture.schemas[name], config.as_object().unwrap());
            prop_assert_eq!(&canonicalize(&fixture.schemas[name], &once), &once);
            let short = minimize(&fixture.schemas[name], &once);
            prop_assert_eq!(&canonicalize(&fixture.schemas[name], &short), &once);
        }
    }

    #[test]
    fn nothing_differs_after_the_changes_are_applied((first, second) in two_entry_sets()) {
        let mut fixture = Fixture::new();
        for wanted in [&first, &second] {
            fixture.apply(wanted)?;
            let comparison = fixture.compare(wanted.iter().enumerate());
            prop_assert_eq!(&comparison.changes, &[]);
            prop_assert_eq!(&comparison.problems, &[]);
            prop_assert_eq!(comparison.unchanged, wanted.len());
            prop_assert_eq!(fixture.kong.plugins.len(), wanted.len());
        }
    }

    #[test]
    fn applying_an_export_changes_nothing((wanted, _) in two_entry_sets()) {
        let mut fixture = Fixture::new();
        fixture.apply(&wanted)?;
        let objects = ScopeIndex::new(&fixture.objects);
        let export = |row: &Value| {
            let schema = fixture.schemas.get(row["name"].as_str()?);
            export(row.as_object()?, schema, Some(&Secrets::new(schema)), &objects)
        };
        let exported: Vec<ConfigEntry> = fixture.kong.rows().iter().filter_map(export).collect();
        let comparison = fixture.compare(exported.iter().enumerate());
        prop_assert_eq!(&comparison.problems, &[]);
        prop_assert_eq!(&comparison.changes, &[]);
    }

    #[test]
    fn the_order_of_the_entries_does_not_matter(
        (first, second) in two_entry_sets(),
        shuffled in Just((0..12).collect::<Vec<usize>>()).prop_shuffle(),
    ) {
        let mut fixture = Fixture::new();
        fixture.apply(&first)?;
        let shuffled = shuffled.into_iter().filter_map(|index| Some((index, second.get(index)?)));
        prop_assert_eq!(fixture.compare(shuffled), fixture.compare(second.iter().enumerate()));
    }

    /// The fake Kong rejects a write that makes two entities share a scope or an instance name.
    #[test]
    fn interrupted_writes_can_be_repeated_from_the_start((first, second) in two_entry_sets()) {
        let mut fixture = Fixture::new();
        fixture.apply(&first)?;
        let writes = order(&fixture.compare(second.iter().enumerate()).changes);
        for interrupted_after in 0..=writes.len() {
            let mut fixture = fixture.clone();
            for write in writes.iter().take(interrupted_after).chain(&writes) {
                fixture.write(write)?;
            }
            fixture.owned.extend(fixture.kong.plugins.keys().cloned());
            prop_assert_eq!(&fixture.compare(second.iter().enumerate()).changes, &[]);
        }
    }

    /// Entities are identified by plugin and scope. One may be missing for a moment if its id
    /// changes, or lack its instance name while that moves from another entity.
    #[test]
    fn every_entity_is_in_its_old_or_new_state_after_each_write(
        (first, second) in two_entry_sets(),
    ) {
        let mut fixture = Fixture::new();
        fixture.apply(&first)?;
        let changes = fixture.compare(second.iter().enumerate()).changes;
        let mut final_state = fixture.clone();
        final_state.apply(&second)?;
        let old = by_scope(&fixture.kong);
        let new = by_scope(&final_state.kong);
        let recreated: BTreeSet<String> = changes
            .iter()
            .filter(|change| change.action == Action::Delete)
            .filter_map(|change| Some(scope_key(fixture.kong.plugins.get(&change.id)?)))
            .collect();

        for write in order(&changes) {
            fixture.write(&write)?;
            let present = by_scope(&fixture.kong);
            for (scope, entity) in &present {
                let is_new = new.get(scope).is_some_and(|new| is_same_or_nameless(entity, new));
                let is_old = old.get(scope) == Some(entity);
                prop_assert!(is_new || is_old, "{scope} has a third state: {entity:?}");
            }
            for scope in old.keys().filter(|scope| new.contains_key(*scope)) {
                if !present.contains_key(scope) {
                    prop_assert!(recreated.contains(scope), "{scope} is missing");
                }
            }
        }
    }
}

fn is_same_or_nameless(entity: &Map<String, Value>, expected: &Map<String, Value>) -> bool {
    let mut nameless = expected.clone();
    nameless.insert("instance_name".to_owned(), Value::Null);
    entity == expected || *entity == nameless
}

fn by_scope(kong: &Kong) -> BTreeMap<String, Map<String, Value>> {
    kong.plugins
        .values()
        .map(|entity| (scope_key(entity), entity.clone()))
        .collect()
}

fn scope_key(entity: &Map<String, Value>) -> String {
    ["name", "service", "route", "consumer"]
        .map(|field| entity[field].to_string())
        .join(" ")
}
