//! Reads the consumers that plugin configurations refer to. A Kong can have millions of others.
//!
//! A reference is an id, a username or a custom id. The search has three stages: read pages while
//! that is cheaper, look up the remaining references one by one, and scan all consumers only for a
//! reference that a lookup cannot express.
//!
//! `custom_id=X` means a custom id. A bare `X` means one only if no consumer has that
//! username.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kctl_kong_config::scope::{CUSTOM_ID, Object, by_custom_id};
use kctl_protocol::spec::Failure;
use serde::Deserialize as _;
use serde_json::Value;

use super::{AdminApi, PAGE_SIZE, Workspace, percent_encode};

/// A page takes Kong about as long as this many single consumers.
const LOOKUPS_PER_PAGE: usize = 50;
const LOOKUPS_AT_ONCE: usize = 8;

struct Search {
    /// References whose consumer is not certain yet.
    unresolved: BTreeSet<String>,
    /// By id.
    consumers: BTreeMap<String, Object>,
}

impl Search {
    /// Keeps the consumer in `row` if an unresolved reference may mean it. The references that
    /// certainly mean it become resolved.
    fn consider(&mut self, row: &Value) {
        let Ok(consumer) = Object::deserialize(row) else {
            return;
        };
        let names = [
            Some(consumer.id.clone()),
            // A user may write a UUID in upper case.
            Some(consumer.id.to_ascii_uppercase()),
            consumer.name.clone(),
            consumer.custom_id.as_deref().map(by_custom_id),
        ];
        let mut is_named = false;
        for name in names.iter().flatten() {
            is_named |= self.unresolved.remove(name);
        }

        // A bare custom id stays unresolved, because a consumer with that username would win.
        let is_candidate = consumer
            .custom_id
            .as_ref()
            .is_some_and(|id| self.unresolved.contains(id));
        if is_named || is_candidate {
            self.consumers.insert(consumer.id.clone(), consumer);
        }
    }
}

/// The consumers with these ids, usernames or custom ids. The effort depends on the number of
/// references.
pub(super) async fn find(
    workspace: &Workspace<'_>,
    references: BTreeSet<String>,
) -> Result<Vec<Object>, Failure> {
    let api = workspace.api;
    let path = &workspace.path("consumers");
    let mut search = Search {
        unresolved: references,
        consumers: BTreeMap::new(),
    };

    // Read the next page as long as all pages, including that one, cost less than looking up the
    // remaining references.
    let mut page_number = 1;
    let mut offset = String::new();
    while page_number * LOOKUPS_PER_PAGE < search.unresolved.len() {
        let page = api
            .get_json(&format!("{path}?size={PAGE_SIZE}{offset}"))
            .await?;
        for row in page["data"].as_array().into_iter().flatten() {
            search.consider(row);
        }
        let Some(next) = page["offset"].as_str() else {
            // That was the last page, so no lookup can find more.
            return Ok(search.consumers.into_values().collect());
        };
        page_number += 1;
        offset = format!("&offset={}", percent_encode(next));
    }

    let unresolved = search.unresolved.clone().into_iter();
    let lookups = unresolved.map(|reference| async move { look_up(api, path, &reference).await });
    let rows: Vec<Value> = stream::iter(lookups)
        .buffer_unordered(LOOKUPS_AT_ONCE)
        .try_collect()
        .await?;
    rows.iter().for_each(|row| search.consider(row));

    if search.unresolved.iter().any(|name| needs_full_scan(name)) {
        api.for_each_row(path, |_, row| search.consider(row))
            .await?;
    }
    Ok(search.consumers.into_values().collect())
}

/// Looks one consumer up by id or username, and then by custom id. Returns null if there is none.
async fn look_up(api: &AdminApi, path: &str, reference: &str) -> Result<Value, Failure> {
    if is_safe_in_path(reference)
        && let Some(row) = api
            .get_optional(&format!("{path}/{}", percent_encode(reference)))
            .await?
    {
        return Ok(row);
    }
    let custom_id = reference
        .strip_prefix(CUSTOM_ID)
        .filter(|id| !id.is_empty())
        .unwrap_or(reference);
    let page = api
        .get_json(&format!("{path}?custom_id={}", percent_encode(custom_id)))
        .await?;
    Ok(page["data"][0].clone())
}

/// Whether a lookup may have missed this username. In a path, Kong takes any UUID for an id.
fn needs_full_scan(reference: &str) -> bool {
    uuid::Uuid::try_parse(reference).is_ok() || !is_safe_in_path(reference)
}

/// Whether the text reaches Kong unchanged as a part of a path.
fn is_safe_in_path(reference: &str) -> bool {
    let has_special_character = reference.contains(['/', '%', '+']);
    // In a path, `.` and `..` name directories.
    let is_only_dots = reference.chars().all(|c| c == '.');
    !has_special_character && !is_only_dots
}
