//! Masks the values of the reader's `DECK_` variables in changes. The leader has masked the secret
//! fields, and the fields that had values from a writer's variables.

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
        // A warning names the values that a former release drops.
        for warning in step
            .operations
            .iter_mut()
            .flat_map(|plan| &mut plan.warnings)
        {
            *warning = values.mask_text(warning);
        }
    }
}
