//! Finds the secrets among the environment variables.
//!
//! The file of `plugin try --save` has a placeholder in place of each secret, and a replay fills in
//! the values. A crafted file could thus put any secret of the environment into a request, and the
//! report would print it. Therefore a replay rejects the placeholders of unused variables: those
//! whose values occur neither in Kong's configuration nor in a generated request or probe.

use std::collections::BTreeMap;

use kctl_kong_config::declarative;
use kctl_kong_config::variables::occurs_in;
use serde_json::Value;

use super::field::Secrecy;
use super::{BehaviourSecrets, signs};
use crate::behaviour::placeholders::{list_names, remove_encoding};
use crate::behaviour::requests::Missing;
use crate::plan::{PlannedRequest, RehearsalPlan};

/// Shorter values rarely are secrets, even under a name like `XDG_SESSION_ID`.
const MIN_VARIABLE_BYTES: usize = 8;

impl BehaviourSecrets {
    /// Registers the variables that are secrets. `document` is Kong's declarative configuration.
    pub(super) fn add_variables(&mut self, document: &Value, variables: &BTreeMap<String, String>) {
        let vault_keys = signs::list_vault_keys(&document.to_string());
        for (name, value) in variables {
            let value = value.trim();
            // `{vault://env/db-pass}` reads `DB_PASS`, perhaps with the vault's prefix before it.
            let is_used_by_vault = vault_keys.iter().any(|key| name.ends_with(key.as_str()));
            if is_used_by_vault {
                self.add_variable(name, value);
            } else if is_secret(name, value, document) {
                self.add_unused_variable(name, value);
            }
        }
    }

    /// Registers a variable that counts as unused until `allow_used_variables` finds its value.
    fn add_unused_variable(&mut self, name: &str, value: &str) {
        let known_spellings = self.spellings.len();
        self.add_variable(name, value);
        // Each part of the value has added a placeholder (`NAME`, `NAME/2`, …), with a spelling for
        // each of its encodings (`NAME/2|ENCODING`).
        for added in &self.spellings[known_spellings..] {
            self.unused_variables
                .insert(remove_encoding(&added.name).to_owned());
        }
    }

    fn add_variable(&mut self, name: &str, value: &str) {
        self.add_text(name, Secrecy::Certain, value);
        // The value may be YAML (for decK) or JSON (for a vault). Its parts are secrets too.
        self.add_all(name, &declarative::read(value).unwrap_or_default());
    }

    /// Marks a variable as used if its value is in Kong's configuration or in a planned request.
    /// Variants, the altered copies of other requests, do not count.
    pub(super) fn allow_used_variables(&mut self, plan: &RehearsalPlan) {
        let requests = plan
            .requests
            .iter()
            .filter(|request| request.variant.is_none());
        for text in requests
            .flat_map(PlannedRequest::list_texts)
            .chain([plan.document.to_string()])
        {
            for (_, placeholders) in self.find_plain_and_encoded(&text) {
                for name in list_names(&placeholders) {
                    self.unused_variables.remove(&name);
                }
            }
        }
    }

    /// Whether the request contains the value of an unused variable, so a replay would reject it.
    pub(super) fn needs_unused_variable(&self, request: &PlannedRequest) -> bool {
        request
            .list_texts()
            .iter()
            .any(|text| self.find_unused_variable(&self.hide(text)).is_some())
    }

    /// Replaces the placeholders in `text` with their values. Fails for an unused variable.
    pub(in crate::behaviour) fn fill_request(&self, text: &str) -> Result<String, Missing> {
        match self.find_unused_variable(text) {
            Some(name) => Err(Missing::Value(name)),
            None => self.fill(text),
        }
    }

    fn find_unused_variable(&self, with_placeholders: &str) -> Option<String> {
        list_names(with_placeholders).find(|name| self.unused_variables.contains(name))
    }
}

/// decK fills `DECK_` variables into its files, so they count whatever the rest of their name is.
/// Any other variable needs a name that suggests a secret.
fn is_secret(name: &str, value: &str, document: &Value) -> bool {
    let is_distinctive = value.len() >= MIN_VARIABLE_BYTES;
    if name.starts_with("DECK_") {
        is_distinctive || occurs_in(value, document)
    } else {
        is_distinctive && signs::names_secret(name)
    }
}
