//! Finds the secrets of a gateway, so that `plugin try --save` can write placeholders for them.
//! Each gets a name that stays when its value changes, such as `my-auth.key of pay`.
//!
//! The plan's `document` is the gateway as a declarative configuration: a table of rows for each
//! kind of entity. A variant is a planned request with some inputs edited, possibly to values of
//! that configuration.

mod field;
mod variables;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::LazyLock;

use kctl_kong_config::secret::signs::{self, CREDENTIAL_FIELDS, compile};
use kctl_kong_config::secret::{Finder, is_vault_reference};
use kctl_kong_config::variables::occurs_in;
use kctl_router::entities::row::{list_rows, sort_fields};
use regex::Regex;
use serde_json::Value;

use self::field::{Secrecy, SecretPosition, is_marked};
use super::placeholders::{Spelling, list_spellings};
use crate::explore::list_derived_values;
use crate::plan::{PlannedRequest, RehearsalPlan};
use crate::planner::INVENTED_TAG;

/// The attributes of a schema's fields, by paths such as `config.targets[].key`.
pub type SchemaFields = BTreeMap<String, BTreeMap<String, Value>>;

/// The references that give an entity a scope: the referring field, the target's table, and the
/// field that has the target's name.
const SCOPES: [(&str, &str, &str); 3] = [
    ("service", "services", "name"),
    ("route", "routes", "name"),
    ("consumer", "consumers", "username"),
];
const PROBE_BODY: &str = "--probe-body";
static JSON_STRING: LazyLock<Regex> = LazyLock::new(|| compile(r#""(?:[^"\\]|\\.)*""#));
/// A lower-case word. A secret of this form may by chance equal a word that kctl has invented.
static PLAIN_WORD: LazyLock<Regex> = LazyLock::new(|| compile("^[a-z]{4,15}$"));

#[derive(Default)]
pub struct BehaviourSecrets {
    /// Each secret, plain and encoded, with its placeholder. Of two equal texts, the first wins.
    pub(super) spellings: Vec<Spelling>,
    /// Searches a text for the secrets.
    pub(super) finder: Finder,
    values_by_name: BTreeMap<String, Vec<String>>,
    /// The values that variants may derive from secrets, such as a number plus 1.
    derived_values: BTreeSet<String>,
    /// The names of the secret environment variables that neither the gateway nor a probe uses.
    unused_variables: BTreeSet<String>,
}

impl fmt::Debug for BehaviourSecrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.values_by_name.keys()).finish()
    }
}

impl BehaviourSecrets {
    /// `schemas` has an entry for each plugin that the command tries, with its schema if known.
    /// `variables` is the environment.
    pub fn collect(
        plan: &RehearsalPlan,
        schemas: &BTreeMap<&str, Option<&SchemaFields>>,
        variables: &BTreeMap<String, String>,
    ) -> Self {
        let mut secrets = Self::default();
        for row in list_rows(&plan.document, "plugins") {
            let plugin = row["name"].as_str().unwrap_or_default();
            let config = match schemas.get(plugin).copied() {
                // The schema marks its secret fields. The names of the other fields decide.
                Some(Some(schema)) => SecretPosition {
                    schema,
                    path: "config".into(),
                    secrecy: Secrecy::Public,
                },
                // A tried plugin whose schema is unknown: all its fields are secret.
                Some(None) => SecretPosition::without_schema(Secrecy::Certain),
                // Another plugin: the names of its fields decide.
                None => SecretPosition::without_schema(Secrecy::Public),
            };
            let scope = name_scope(&plan.document, row, variables);
            // Name a secret only by its top-level field. A deeper key may be a secret itself.
            for (key, value) in sort_fields(&row["config"]) {
                secrets.add_value(&format!("{plugin}.{key}{scope}"), &config.enter(key), value);
            }
            secrets.add_defaults(plugin, config.schema);
        }
        secrets.add_credentials(&plan.document, variables);
        for request in &plan.requests {
            if request.is_probe() && request.variant.is_none() {
                secrets.add_probe(request);
            }
        }
        secrets.add_variables(&plan.document, variables);

        let invented = list_invented_words(plan);
        let values = secrets.values_by_name.values().flatten();
        let values = values.filter(|value| !invented.contains(*value));
        // Add both cases, because the finder by itself ignores the case of ASCII letters only.
        let cases = |value: &String| [value.to_lowercase(), value.to_uppercase(), value.clone()];
        secrets.finder = values.flat_map(cases).collect();
        // Take the variables that the gateway or a probe uses out of `unused_variables`.
        secrets.allow_used_variables(plan);
        secrets
    }

    /// Whether the request must stay out of the file: it has a value derived from a secret, for
    /// which there is no placeholder, or the value of an unused environment variable.
    pub(super) fn are_revealed_by(&self, request: &PlannedRequest) -> bool {
        let variant = request.variant.iter();
        let mut values = variant.flat_map(|variant| variant.list_secrets());
        values.any(|value| self.derived_values.contains(&value))
            || self.needs_unused_variable(request)
    }

    /// Adds the defaults of the fields that the schema marks as `encrypted` or `referenceable`.
    fn add_defaults(&mut self, plugin: &str, schema: &SchemaFields) {
        for (path, attributes) in schema {
            if is_marked(attributes)
                && let Some(default) = attributes.get("default")
            {
                self.add_all(&format!("{plugin} default of {path}"), default);
            }
        }
    }

    fn add_credentials(&mut self, document: &Value, variables: &BTreeMap<String, String>) {
        for table in sort_fields(document).into_keys() {
            for row in list_rows(document, table) {
                let mut scope = name_scope(document, row, variables);
                // kctl invents JWT credentials for further algorithms. Give each its own name. With
                // a shared one they would be numbered, `NAME/2`, and shift those of older files.
                if row["tags"][0] == INVENTED_TAG
                    && let Some(algorithm) = row["algorithm"].as_str()
                    && algorithm != "HS256"
                {
                    scope.extend([" for ", algorithm]);
                }
                for field in CREDENTIAL_FIELDS {
                    self.add_all(&format!("{table}.{field}{scope}"), &row[field]);
                }
            }
        }
    }

    fn add_probe(&mut self, probe: &PlannedRequest) {
        let public = SecretPosition::without_schema(Secrecy::Public);
        for (name, value) in &probe.head.headers {
            let secrecy = public.enter(name).secrecy;
            self.add_text(&format!("--probe-header {name}"), secrecy, value);
        }
        self.add_text("--probe", Secrecy::Public, &probe.head.path);
        match serde_json::from_str::<Value>(&probe.body) {
            Ok(body) => self.add_value(PROBE_BODY, &public, &body),
            Err(_) => self.add_text(PROBE_BODY, Secrecy::Public, &probe.body),
        }
        let in_body = self
            .values_by_name
            .get(PROBE_BODY)
            .cloned()
            .unwrap_or_default();
        // Also add each secret as the body spells it, with its JSON escapes, because a placeholder
        // must restore the exact text.
        for quoted in JSON_STRING
            .find_iter(&probe.body)
            .map(|found| found.as_str())
        {
            if serde_json::from_str(quoted).is_ok_and(|text| in_body.contains(&text)) {
                self.add(PROBE_BODY, quoted[1..quoted.len() - 1].to_owned());
            }
        }
    }

    /// Adds every text and number in `value` as a secret.
    fn add_all(&mut self, name: &str, value: &Value) {
        let secret = SecretPosition::without_schema(Secrecy::Certain);
        self.add_value(name, &secret, value);
    }

    fn add_value(&mut self, name: &str, field: &SecretPosition<'_>, value: &Value) {
        match value {
            Value::Null | Value::Bool(_) => {}
            Value::String(_) if is_vault_reference(value) => {}
            Value::String(text) => self.add_text(name, field.secrecy, text),
            Value::Number(number) => self.add_text(name, field.secrecy, &number.to_string()),
            Value::Array(items) => {
                for item in items {
                    self.add_value(name, &field.descend("[]", field.secrecy), item);
                }
            }
            Value::Object(_) => {
                for (key, inner) in sort_fields(value) {
                    // A map's keys may be secret too. In a schema's paths, `{}` stands for them.
                    if field.is_map() {
                        self.add_text(name, field.descend("{}", field.secrecy).secrecy, key);
                    }
                    self.add_value(name, &field.enter(key), inner);
                }
            }
        }
    }

    /// Adds `text` unless it is public, and in any case the secrets embedded in it.
    fn add_text(&mut self, name: &str, secrecy: Secrecy, text: &str) {
        let mut values = Vec::new();
        if secrecy != Secrecy::Public {
            values.push(text.to_owned());
            values.extend(signs::split_secret(text));
        }
        values.extend(signs::find_embedded(text));
        if !values.is_empty() {
            self.derived_values.extend(list_derived_values(text));
        }
        for value in values {
            self.add(name, value);
        }
    }

    /// Records one secret. A second value with the same name becomes `NAME/2`, and so on.
    fn add(&mut self, name: &str, value: String) {
        // A name may not contain the characters of a placeholder's syntax.
        let name = name.replace(['$', '{', '}', '|'], "");
        let namesakes = self.values_by_name.entry(name.clone()).or_default();
        if value.trim().is_empty() || namesakes.contains(&value) {
            return;
        }
        let numbered = match namesakes.len() {
            0 => name,
            earlier => format!("{name}/{}", earlier + 1),
        };
        self.spellings.extend(list_spellings(&numbered, &value));
        namesakes.push(value);
    }
}

/// The words that occur only in variants, because kctl has invented them, such as `authenticated`.
/// They get no placeholder even if a consumer's key happens to equal one. Otherwise the file would
/// depend on that consumer.
fn list_invented_words(plan: &RehearsalPlan) -> BTreeSet<String> {
    let mut in_variants = BTreeSet::new();
    let mut in_other_requests = BTreeSet::new();
    for request in &plan.requests {
        let words = match &request.variant {
            // This variant uses configured values, so its words may be real secrets.
            Some(variant) if variant.list_secrets().next().is_some() => continue,
            Some(_) => &mut in_variants,
            None => &mut in_other_requests,
        };
        let text = request.list_texts().join(" ");
        let parts = text.split(|sign: char| !sign.is_alphanumeric());
        words.extend(
            parts
                .filter(|part| PLAIN_WORD.is_match(part))
                .map(str::to_owned),
        );
    }
    &in_variants - &in_other_requests
}

/// Names the service, route and consumer of `row`, as in ` of pay`, for the end of a secret's name.
/// Leaves out a name that comes from a variable of decK.
fn name_scope(document: &Value, row: &Value, variables: &BTreeMap<String, String>) -> String {
    let mut scope = String::new();
    for (field, table, name_field) in SCOPES {
        let mut targets = list_rows(document, table).iter();
        if let Some(id) = row[field].as_str()
            && let Some(target) = targets.find(|target| target["id"] == id)
            && let Some(name) = target[name_field].as_str()
            && !variables.iter().any(|(key, value)| {
                key.starts_with("DECK_") && occurs_in(value, &target[name_field])
            })
        {
            scope.extend([" of ", name]);
        }
    }
    scope
}
