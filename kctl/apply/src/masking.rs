//! Masks the values of this process's `DECK_` variables in the changes that the leader returns.
//! The leader has already masked secret fields, and the values that the change's author took from
//! variables.

use kctl_protocol::proto::v1::{ChangeDetails, ChangeView};

use crate::environment::EnvValues;

pub fn mask_change(change: &mut ChangeView, values: &EnvValues) {
    let lines = change.steps.iter_mut().flat_map(|step| &mut step.what);
    let error = change.error.as_mut().map(|error| &mut error.message);
    for text in lines.chain(&mut change.missing).chain(error) {
        *text = values.mask_text(text);
    }
}

pub fn mask_details(details: &mut ChangeDetails, values: &EnvValues) {
    for change in details.change.iter_mut().chain(&mut details.undone) {
        mask_change(change, values);
    }
    for step in &mut details.steps {
        values.mask_changes(&mut step.configs);
        // A warning may quote configured values that a release has no field for.
        let operations = step.operations.iter_mut();
        for warning in operations.flat_map(|operation| &mut operation.warnings) {
            *warning = values.mask_text(warning);
        }
    }
}
