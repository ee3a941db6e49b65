//! Reads the consumers that plugin configurations refer to. A Kong can have millions of others.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kctl_kong_config::scope::{CUSTOM_ID, Object, by_custom_id};
use kctl_shared::spec::Failure;
use serde::Deserialize as _;
use serde_json::Value;

use super::{AdminApi, PAGE_SIZE, encoded};

/// A page takes Kong about as long as this many single consumers.
const LOOKUPS_PER_PAGE: usize = 50;
const LOOKUPS_AT_ONCE: usize = 8;

struct Search {
    /// References whose consumer is not certain yet.
    open: BTreeSet<String>,
    /// By id.
    found: BTreeMap<String, Object>,
}

impl Search {
    fn offer(&mut self, row: &Value) {
        let Ok(consumer) = Object::deserialize(row) else {
            return;
        };
        let names = [
            Some(consumer.id.clone()),
            Some(consumer.id.to_ascii_uppercase()),
            consumer.name.clone(),
            consumer.custom_id.as_deref().map(by_custom_id),
        ];
        let is_named = names
            .iter()
            .flatten()
            .filter(|name| self.open.remove(*name))
            .count()
            > 0;
        // A bare custom id stays open, because a username comes first.
        if is_named
            || consumer
                .custom_id
                .as_ref()
                .is_some_and(|id| self.open.contains(id))
        {
            self.found.insert(consumer.id.clone(), consumer);
        }
    }
}

impl AdminApi {
    /// The consumers with these ids, usernames or custom ids. The effort depends on the number of references.
    pub(super) async fn consumers(
        &self,
        base: &str,
        references: BTreeSet<String>,
    ) -> Result<Vec<Object>, Failure> {
        let path = &format!("{base}/consumers");
        let mut search = Search {
            open: references,
            found: BTreeMap::new(),
        };

        // Pages, until they have cost as much as looking up the rest would.
        let mut pages = 1;
        let mut offset = String::new();
        while pages * LOOKUPS_PER_PAGE < search.open.len() {
            let page = self
                .json(&format!("{path}?size={PAGE_SIZE}{offset}"))
                .await?;
            page["data"]
                .as_array()
                .into_iter()
                .flatten()
                .for_each(|row| search.offer(row));
            let Some(next) = page["offset"].as_str() else {
                return Ok(search.found.into_values().collect());
            };
            (pages, offset) = (pages + 1, format!("&offset={}", encoded(next)));
        }

        let lookups = search
            .open
            .clone()
            .into_iter()
            .map(|text| async move { self.consumer(path, &text).await });
        let rows: Vec<Value> = stream::iter(lookups)
            .buffer_unordered(LOOKUPS_AT_ONCE)
            .try_collect()
            .await?;
        rows.iter().for_each(|row| search.offer(row));

        // In a path, Kong takes a username that looks like an id for an id.
        let is_hidden = |text: &String| uuid::Uuid::try_parse(text).is_ok() || !fits_path(text);
        if search.open.iter().any(is_hidden) {
            self.each_row(path, |_, row| search.offer(row)).await?;
        }
        Ok(search.found.into_values().collect())
    }

    /// Null if there is none.
    async fn consumer(&self, path: &str, text: &str) -> Result<Value, Failure> {
        if fits_path(text)
            && let Some(row) = self.row(&format!("{path}/{}", encoded(text))).await?
        {
            return Ok(row);
        }
        let custom_id = text
            .strip_prefix(CUSTOM_ID)
            .filter(|id| !id.is_empty())
            .unwrap_or(text);
        Ok(self
            .json(&format!("{path}?custom_id={}", encoded(custom_id)))
            .await?["data"][0]
            .clone())
    }
}

/// Whether the text reaches Kong unchanged as a part of a path.
fn fits_path(text: &str) -> bool {
    !text.contains(['/', '%', '+']) && !text.trim_matches('.').is_empty()
}
