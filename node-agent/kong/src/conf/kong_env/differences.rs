//! Compares two configurations that `kong prepare` has rendered, and turns settings back into the
//! `KONG_…` variables that reproduce them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use kctl_protocol::spec::KongRole;

use super::{KongEnv, is_managed_key};
use crate::environment::variable;

/// A list to which Kong adds the certificate of its cluster at every load, even if the list already
/// has it.
const TRUSTED_CERTIFICATES: &str = "lua_ssl_trusted_certificate";

impl KongEnv {
    /// Lists the keys whose values differ between this configuration, rendered into `prefix`, and
    /// `other`, rendered into `others_prefix`. Ignores the keys that kctl may change, and paths
    /// that differ only in the prefix.
    pub fn differences(
        &self,
        prefix: &Path,
        other: &Self,
        others_prefix: &Path,
    ) -> BTreeSet<String> {
        let prefix = prefix.to_string_lossy();
        let others_prefix = others_prefix.to_string_lossy();
        let keys: BTreeSet<&str> = self.keys().chain(other.keys()).collect();

        let mut differences = BTreeSet::new();
        for key in keys {
            let other_value = other
                .get(key)
                .map(|value| value.replace(&*others_prefix, &prefix));
            let is_equal = match key {
                TRUSTED_CERTIFICATES => {
                    list_items(self.get(key)) == list_items(other_value.as_deref())
                }
                _ => self.get(key) == other_value.as_deref(),
            };
            if !is_equal && !is_managed_key(key) {
                differences.insert(key.to_owned());
            }
        }
        differences
    }

    /// `KONG_<KEY>` variables with which Kong's command line renders this file's values for `keys`.
    /// A key that is missing here was set to an empty value.
    pub fn as_environment(&self, keys: &BTreeSet<String>) -> BTreeMap<String, String> {
        keys.iter()
            .map(|key| (variable(key), self.user_value(key)))
            .collect()
    }

    /// A value without the certificates that Kong itself added.
    fn user_value(&self, key: &str) -> String {
        let value = self.get(key).unwrap_or_default();
        if key != TRUSTED_CERTIFICATES || self.role() != KongRole::DataPlane {
            return value.to_owned();
        }
        let added = [self.get("cluster_cert"), self.get("cluster_ca_cert")];
        let user_items = value
            .split(',')
            .map(str::trim)
            .filter(|item| !added.contains(&Some(item)));
        user_items.collect::<Vec<_>>().join(",")
    }
}

fn list_items(list: Option<&str>) -> BTreeSet<&str> {
    list.into_iter()
        .flat_map(|list| list.split(','))
        .map(str::trim)
        .filter(|item| !item.is_empty())
        .collect()
}
