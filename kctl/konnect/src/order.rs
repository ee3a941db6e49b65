//! Orders the steps of a change, so that Konnect never sends what a data plane rejects.
//!
//! A data plane rejects its whole configuration for one unknown plugin or field. So the nodes learn
//! a plugin or a field before Konnect does, and forget it after Konnect.
//!
//! The steps follow only from what is observed now. A repeated command gets the remaining ones.
#![deny(clippy::disallowed_methods)]

use serde::Serialize;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum KonnectStep {
    PutSchema,
    /// From then on, the plugin cannot be configured.
    DeleteSchema,
    /// Stops while a configuration would not fit the nodes afterwards.
    CheckConfigurations,
    WaitForDataPlanes,
    /// The operation of the cluster.
    ChangeNodes,
}

impl KonnectStep {
    pub fn describe(self) -> &'static str {
        match self {
            Self::PutSchema => "upload the release's schema",
            Self::DeleteSchema => "delete the schema",
            Self::CheckConfigurations => "check the configurations of all workspaces again",
            Self::WaitForDataPlanes => "wait until the data planes are current",
            Self::ChangeNodes => "change the nodes",
        }
    }
}

/// Konnect's schema, compared with that of the wanted release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SchemaState {
    Missing,
    Different,
    Same,
}

/// The fields of the wanted release, compared with those of the running one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SchemaFieldChanges {
    None,
    Adds,
    Drops,
    AddsAndDrops,
}

/// How a configuration in Konnect suits the wanted release, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConfigFit {
    Fits,
    /// It has values for fields that the release lacks. Without them, both releases accept it.
    Outdated,
    /// One of the two releases rejects it even without such fields.
    Rejected,
}

/// The steps towards a release. `worst` is the fit of the plugin's worst configuration. `None` if
/// data planes would reject a configuration in any order.
pub fn plan_release(
    schema: SchemaState,
    fields: SchemaFieldChanges,
    worst: ConfigFit,
) -> Option<Vec<KonnectStep>> {
    use KonnectStep::{ChangeNodes, CheckConfigurations, PutSchema, WaitForDataPlanes};
    let schema_first = [
        PutSchema,
        CheckConfigurations,
        WaitForDataPlanes,
        ChangeNodes,
    ];
    let steps: &[KonnectStep] = match (worst, fields) {
        (ConfigFit::Rejected, _) => return None,
        // The user must write an outdated configuration again, under the new schema. That would
        // fill in the added fields, which the running release rejects.
        (ConfigFit::Outdated, SchemaFieldChanges::Adds | SchemaFieldChanges::AddsAndDrops) => {
            return None;
        }
        // Under the new schema, the user can rid it of the dropped fields before the nodes change.
        (ConfigFit::Outdated, _) => &schema_first,
        // Under the former schema, a write during the rollout could bring a dropped field back.
        // Without any schema, Konnect accepts no write.
        (ConfigFit::Fits, SchemaFieldChanges::Drops) if schema != SchemaState::Missing => {
            &schema_first
        }
        // The nodes come first, so a rollback needs no call to Konnect.
        (ConfigFit::Fits, _) => &[ChangeNodes, PutSchema],
    };
    Some(skip_done(steps, schema))
}

/// The order of Kong's manual, for a user who accepts that data planes lag for a while.
pub fn plan_forced_release(schema: SchemaState) -> Vec<KonnectStep> {
    skip_done(&[KonnectStep::PutSchema, KonnectStep::ChangeNodes], schema)
}

/// The steps that remove a plugin. It has no configurations now, but one may be created until the
/// schema is deleted, so the check follows the deletion.
pub fn plan_removal(schema: SchemaState) -> Vec<KonnectStep> {
    use KonnectStep::{ChangeNodes, CheckConfigurations, DeleteSchema, WaitForDataPlanes};
    skip_done(
        &[
            DeleteSchema,
            CheckConfigurations,
            WaitForDataPlanes,
            ChangeNodes,
        ],
        schema,
    )
}

fn skip_done(steps: &[KonnectStep], schema: SchemaState) -> Vec<KonnectStep> {
    let done = match schema {
        SchemaState::Missing => KonnectStep::DeleteSchema,
        SchemaState::Same => KonnectStep::PutSchema,
        SchemaState::Different => return steps.to_vec(),
    };
    steps.iter().copied().filter(|step| *step != done).collect()
}

#[cfg(test)]
mod tests {
    use super::KonnectStep::*;
    use super::SchemaFieldChanges::{Adds, AddsAndDrops, Drops};
    use super::SchemaState::{Different, Missing, Same};
    use super::*;

    #[test]
    fn nodes_learn_a_plugin_or_a_field_before_konnect() {
        for (schema, fields) in [
            (Missing, Drops),
            (Different, Adds),
            (Different, AddsAndDrops),
        ] {
            assert_eq!(
                plan_release(schema, fields, ConfigFit::Fits),
                Some(vec![ChangeNodes, PutSchema])
            );
        }
    }

    #[test]
    fn konnect_forgets_a_field_first_and_a_repeat_gets_the_remaining_steps() {
        let steps = [
            PutSchema,
            CheckConfigurations,
            WaitForDataPlanes,
            ChangeNodes,
        ];
        for fit in [ConfigFit::Fits, ConfigFit::Outdated] {
            assert_eq!(plan_release(Different, Drops, fit).unwrap(), steps);
            assert_eq!(plan_release(Same, Drops, fit).unwrap(), steps[1..]);
        }
        assert_eq!(plan_removal(Missing), steps[1..]);
    }

    #[test]
    fn no_order_is_safe_if_no_values_fit_both_releases() {
        assert_eq!(plan_release(Different, Adds, ConfigFit::Rejected), None);
        assert_eq!(
            plan_release(Different, AddsAndDrops, ConfigFit::Outdated),
            None
        );
    }
}
