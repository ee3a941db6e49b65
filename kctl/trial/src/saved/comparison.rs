//! Words how a trial differs from the requests and results that `--save` has recorded. Pure.

use kctl_client::output::replace_controls;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::intent::IntendedEffects;
use kctl_protocol::plural;
use kctl_protocol::rehearsal::Severity;
use kctl_protocol::rehearsal_text::accepting_word;
use kctl_protocol::text::abbreviate;
use kctl_rehearsal::behaviour::format::SavedKong;
use kctl_rehearsal::behaviour::{BehaviourComparison, ChangedValues};
use serde::Serialize;

/// Limits for a list of values. `-o json` has none.
const MAX_VALUES: usize = 12;
const MAX_VALUE_CHARS: usize = 80;

#[derive(Serialize)]
pub struct SavedComparison {
    pub file: String,
    pub saved_on: SavedKong,
    #[serde(flatten)]
    pub result: BehaviourComparison,
    pub warnings: Vec<String>,
    /// The differences that the user allows with `--accept`.
    #[serde(skip)]
    pub intended: IntendedEffects,
}

impl SavedComparison {
    /// For a terminal; not yet escaped.
    pub fn list_lines(&self) -> Vec<String> {
        let result = &self.result;
        let mut lines = vec![self.write_headline()];
        for difference in &result.differences {
            let mark = match difference.severity {
                Severity::Failure => '✖',
                Severity::Warning | Severity::Note => '▲',
            };
            lines.push(format!("  {mark} {difference}"));
        }
        if result.omitted > 0 {
            lines.push(format!("  ~ and {} more", result.omitted));
        }
        lines.extend(list_values(&result.values));
        for plugin in &result.reconfigured {
            lines.push(format!("  ▲ {plugin} had other configurations at the save"));
        }
        lines.extend(self.warnings.iter().map(|warning| format!("  ▲ {warning}")));
        lines.extend(result.gaps.iter().map(|gap| format!("  – {gap}")));
        if !result.kong_differences.is_empty() {
            lines.push("Kong itself differs, which fails nothing:".into());
            lines.extend(list_values(&result.kong_differences));
        }
        lines
    }

    fn write_headline(&self) -> String {
        let differences = match self.result.differences.len() + self.result.omitted as usize {
            0 if self.result.none_passed => "no differences, but no request passed".to_owned(),
            0 => "no differences".to_owned(),
            count => plural::count(count, "difference"),
        };
        let requests = plural::count(self.result.requests, "request");
        format!(
            "Compared {requests} with {}, saved on {}: {differences}.",
            self.file, self.saved_on
        )
    }

    /// The first difference that fails the trial, or else that saved requests were not sent.
    pub fn find_problem(&self) -> Option<Fault> {
        let file = &self.file;
        if let Some(failure) = self.result.find_failure() {
            let message =
                replace_controls(&format!("the behaviour differs from {file}: {failure}"));
            let effect = accepting_word(failure.kind).unwrap_or("rehearsal");
            return Some(Fault::new(Code::REHEARSAL_FAILED, message).hint(format!(
                "if that is intended, add --accept {effect}, or renew the file with the arguments \
                 that it lists: kctl plugin try … --save {file}"
            )));
        }
        if self.result.unsent == 0 || self.intended.slower {
            return None;
        }
        let requests = plural::count(self.result.unsent, "saved request");
        let message = format!("the run ended early, without {requests}");
        Some(
            Fault::new(Code::NO_ANSWER, message)
                .hint("if the plugin may be that slow, add --accept slower"),
        )
    }
}

fn list_values(values: &ChangedValues) -> Vec<String> {
    let mut lines = Vec::new();
    for (name, value) in values.iter().take(MAX_VALUES) {
        let saved = describe_value(value.saved.as_deref());
        let now = describe_value(value.now.as_deref());
        lines.push(format!("  ~ {name}: {saved} → {now}"));
    }
    if values.len() > MAX_VALUES {
        lines.push("  ~ … (-o json shows the rest)".into());
    }
    lines
}

fn describe_value(value: Option<&str>) -> String {
    match value {
        None => "(absent)".into(),
        Some("") => "(empty)".into(),
        Some(text) => abbreviate(text.to_owned(), MAX_VALUE_CHARS),
    }
}
