//! Prints the report of `kctl plugin try` without the values of `DECK_` variables. The command
//! often runs in CI, which passes its secrets that way and keeps its logs.

use kctl_apply::environment::EnvValues;
use kctl_client::output::Printer;
use kctl_client::{CliError, CommandOutcome};
use serde_json::{Value, json};

use crate::report::TrialReport;
use crate::text;

pub fn print(printer: &Printer, report: &TrialReport, secrets: &EnvValues) -> CommandOutcome {
    let mut data = json!(report);
    mask_texts(&mut data, secrets);
    printer.print_data(&data, &report.plugin, || {
        text::render(report, printer.format, secrets)
    })
}

pub fn mask_error(mut error: CliError, secrets: &EnvValues) -> CliError {
    if let CliError::Fault(fault) = &mut error {
        fault.message = secrets.mask_text(&fault.message);
    }
    error
}

/// Unlike [`EnvValues::mask_json`], this keeps statuses, line numbers and the names of fields.
fn mask_texts(value: &mut Value, secrets: &EnvValues) {
    match value {
        Value::String(text) => *text = secrets.mask_text(text),
        Value::Array(items) => items.iter_mut().for_each(|item| mask_texts(item, secrets)),
        Value::Object(fields) => fields
            .values_mut()
            .for_each(|field| mask_texts(field, secrets)),
        _ => {}
    }
}
