//! Finds the secrets among the environment variables.
//!
//! A saved file has a placeholder for each. A variable is unused if neither the gateway nor a
//! probe has its value. A file must not put such a variable into a request, or it could make the
//! report print any secret of the environment.

use std::collections::BTreeMap;

use kctl_kong_config::declarative;
use kctl_kong_config::variables::occurs_in;
use serde_json::Value;

use super::field::Secrecy;
use super::{BehaviourSecrets, signs};
use crate::behaviour::placeholders::{list_names, remove_encoding};
use crate::behaviour::requests::Missing;
use crate::plan::{PlannedRequest, RehearsalPlan};

/// A shell has many short values under names like `XDG_SESSION_ID`.
const MIN_VARIABLE_BYTES: usize = 8;

impl BehaviourSecrets {
    pub(super) fn add_variables(&mut self, document: &Value, variables: &BTreeMap<String, String>) {
        let vault_keys = signs::list_vault_keys(&document.to_string());
        for (name, value) in variables {
            let value = value.trim();
            if vault_keys.iter().any(|key| name.ends_with(key.as_str())) {
                self.add_variable(name, value);
            } else if is_secret(name, value, document) {
                // It counts as unused until `allow_used_variables` finds its value.
                let first = self.spellings.len();
                self.add_variable(name, value);
                for spelling in &self.spellings[first..] {
                    self.unused_variables
                        .insert(remove_encoding(&spelling.name).to_owned());
                }
            }
        }
    }

    fn add_variable(&mut self, name: &str, value: &str) {
        self.add_text(name, Secrecy::Certain, value);
        // decK reads the value as YAML, and a vault as JSON.
        self.add_all(name, &declarative::read(value).unwrap_or_default());
    }

    pub(super) fn allow_used_variables(&mut self, plan: &RehearsalPlan) {
        let requests = plan
            .requests
            .iter()
            .filter(|request| request.variant.is_none());
        for text in requests
            .flat_map(PlannedRequest::list_texts)
            .chain([plan.document.to_string()])
        {
            for (_, hidden) in self.find_plain_and_encoded(&text) {
                for name in list_names(&hidden) {
                    self.unused_variables.remove(&name);
                }
            }
        }
    }

    pub(super) fn needs_unused_variable(&self, request: &PlannedRequest) -> bool {
        request
            .list_texts()
            .iter()
            .any(|text| self.find_unused_variable(&self.hide(text)).is_some())
    }

    /// Like [`Self::fill`], without the unused variables.
    pub(in crate::behaviour) fn fill_request(&self, text: &str) -> Result<String, Missing> {
        match self.find_unused_variable(text) {
            Some(name) => Err(Missing::Value(name)),
            None => self.fill(text),
        }
    }

    fn find_unused_variable(&self, hidden: &str) -> Option<String> {
        list_names(hidden).find(|name| self.unused_variables.contains(name))
    }
}

fn is_secret(name: &str, value: &str, document: &Value) -> bool {
    let is_distinctive = value.len() >= MIN_VARIABLE_BYTES;
    if name.starts_with("DECK_") {
        is_distinctive || occurs_in(value, document)
    } else {
        is_distinctive && signs::names_secret(name)
    }
}
