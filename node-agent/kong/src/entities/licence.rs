//! Finds the licence that Kong Enterprise keeps as an entity. The scratch Kongs that test a change
//! need it: they have no database, and from 3.10 such a Kong does not start without a licence.
//!
//! A scratch Kong gets it in a variable, because that also reaches Kong's commands.

use std::path::Path;

use kctl_kong_config::declarative;
use kctl_protocol::spec::ConfigHome;
use kctl_router::entities::{EntityKind, Query, read_all};
use serde_json::Value;

use super::config_cache;
use crate::admin_api::AdminApi;
use crate::conf::kong_env::KongEnv;
use crate::environment::Environment;
use crate::identity::KongIdentity;

const DATA_VARIABLE: &str = "KONG_LICENSE_DATA";
const PATH_VARIABLE: &str = "KONG_LICENSE_PATH";
const DEFAULT_FILE: &str = "/etc/kong/license.json";

/// The places where a node may have a licence.
#[derive(Debug)]
pub struct LicenceSearch<'a> {
    pub prefix: &'a Path,
    pub prepared: &'a KongEnv,
    pub identity: &'a KongIdentity,
    pub api: Option<AdminApi>,
    pub declarative_text: Option<String>,
}

impl LicenceSearch<'_> {
    /// The variable with the licence. Empty if the node uses no such entity, or it is unreadable.
    pub async fn find_variables(&self) -> Environment {
        // Kong prefers a variable or a file to an entity in its database, and a scratch Kong gets
        // those anyway. An entity in a declarative configuration wins over both.
        if self.prepared.home() == ConfigHome::Database && self.has_licence_variable_or_file() {
            return Environment::new();
        }
        let rows = self.read_rows().await;
        let variable = choose_payload(&rows).map(|payload| (DATA_VARIABLE.into(), payload.into()));
        Environment::from_iter(variable)
    }

    fn has_licence_variable_or_file(&self) -> bool {
        let variables = self.identity.likely_variables();
        variables.contains_key(DATA_VARIABLE)
            || variables.contains_key(PATH_VARIABLE)
            || Path::new(DEFAULT_FILE).exists()
    }

    async fn read_rows(&self) -> Vec<Value> {
        let query = Query::All(EntityKind::Licences);
        let mut rows = Vec::new();
        if let Some(api) = &self.api {
            rows.extend(read_all(&api.open_root(), query).await.unwrap_or_default());
        }
        let cached =
            config_cache::read_workspaces(self.prefix, self.prepared, &[EntityKind::Licences]);
        for store in cached.unwrap_or_default() {
            rows.extend(read_all(&store, query).await.unwrap_or_default());
        }
        if rows.is_empty()
            && let Some(text) = &self.declarative_text
        {
            return list_declared(text).unwrap_or_default();
        }
        rows
    }
}

fn list_declared(text: &str) -> Option<Vec<Value>> {
    let table = EntityKind::Licences.table();
    // Parsing a large file takes long.
    if !text.contains(table) {
        return None;
    }
    declarative::read(text).ok()?[table].as_array().cloned()
}

/// Kong uses the licence that was updated last.
fn choose_payload(rows: &[Value]) -> Option<&str> {
    let updated_at = |row: &Value| row["updated_at"].as_f64().unwrap_or_default();
    let newest = rows
        .iter()
        .max_by(|one, other| updated_at(one).total_cmp(&updated_at(other)))?;
    newest["payload"].as_str()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_licence_that_was_updated_last_counts() {
        let text = "licenses:\n- {payload: new, updated_at: 9}\n- {payload: old, updated_at: 2}\n";
        assert_eq!(choose_payload(&list_declared(text).unwrap()), Some("new"));
    }
}
