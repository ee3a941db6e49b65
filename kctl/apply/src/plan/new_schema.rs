//! Runs the validators of a release's schema in the linter, before Kong has that release.

use std::collections::{BTreeMap, BTreeSet};

use kctl_client::CommandOutcome;
use kctl_kong_config::secret::{Secrets, contains_mask, is_masked};
use kctl_lint::ValueVerdict;
use kctl_package::{KnownKong, LoadedPackage};
use serde_json::{Value, json};

pub(super) struct NewSchema {
    pub loaded: LoadedPackage,
    pub kong: KnownKong,
    /// The schema itself.
    pub json: Value,
    /// What to mask in the messages of its validators.
    pub secrets: Secrets,
    /// The fields whose rules come from modules of Kong that the linter lacks.
    pub simulated: Vec<String>,
}

/// A plugin entity with only what a plugin's schema validates.
pub(super) fn build_body(config: &str, protocols: &[String]) -> Value {
    let mut body = json!({"config": serde_json::from_str(config).unwrap_or_else(|_| json!({}))});
    if !protocols.is_empty() {
        body["protocols"] = protocols.into();
    }
    body
}

pub(super) fn find_value<'a>(body: &'a Value, path: &str) -> Option<&'a Value> {
    body.pointer(&format!("/{}", path.replace('.', "/")))
}

impl NewSchema {
    /// Returns a verdict for each result of [`build_body`]. Equal ones are validated once.
    pub(super) fn judge(&self, bodies: &[Value]) -> CommandOutcome<Vec<ValueVerdict>> {
        let texts: Vec<String> = bodies.iter().map(Value::to_string).collect();
        let distinct = Vec::from_iter(BTreeSet::from_iter(texts.clone()));
        let verdicts = kctl_lint::validate_values(&self.loaded, &self.kong, &distinct)?;
        let by_text: BTreeMap<_, _> = distinct.iter().zip(verdicts).collect();
        Ok(bodies
            .iter()
            .zip(&texts)
            .map(|(body, text)| {
                self.account_for_secrets(body, by_text.get(text).cloned().unwrap_or_default())
            })
            .collect())
    }

    /// A body from Kong has `****` for each secret, so the validators did not see the real value.
    /// This drops an objection to such a value, and doubts one to a record that contains it. It
    /// also masks the secrets that a message quotes.
    fn account_for_secrets(&self, body: &Value, mut verdict: ValueVerdict) -> ValueVerdict {
        verdict
            .objections
            .retain(|objection| !find_value(body, &objection.path).is_some_and(is_masked));
        for objection in &mut verdict.objections {
            if find_value(body, &objection.path).is_some_and(contains_mask) {
                verdict.is_certain = false;
            }
            objection.message = self.secrets.scrub(body, &objection.message.as_str().into());
        }
        verdict
    }
}
