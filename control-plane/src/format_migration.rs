//! The leader's part in migrating the data of an earlier release: it reads the encrypted sets of
//! configurations, and commits one `Migrate`. [`kctl_state::state::format_migration`] describes the
//! whole.
//!
//! Until that commit, it only adds files that nothing refers to. So any leader can start over.

use std::collections::HashSet;
use std::future::pending;
use std::time::Duration;

use kctl_kong_config::exchange::{ConfigSet, Json as _};
use kctl_kong_config::migration::derive_edits;
use kctl_kong_config::secret::{Masker, Secrets};
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_state::state::configs::{ConfigRevision, is_outdated};
use kctl_state::state::format_migration::{FormatMigration, visit_errors};
use kctl_state::state::model::Group;
use kctl_state::state::{ClusterState, Command};
use serde_json::json;

use crate::api::configs::store::{RevisionStore, load_set_json, store_set_json};
use crate::api::internal_error;

const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Where the words of Kong or of a plugin begin in a stored error. Nothing else marks them.
const QUOTE_MARKS: [&str; 3] = ["Kong said: ", ".lua:", "panic: "];

/// Migrates the state once this member leads, if no other has. Then idles, because a task that
/// returned would stop the member.
pub(crate) async fn run(revisions: RevisionStore) {
    if revisions.member.with_state(ClusterState::needs_migration) {
        tracing::warn!(
            "this member has data of an earlier version, and takes no part in the cluster until a \
             majority of the members is upgraded"
        );
    }
    while let Err(fault) = migrate_if_due(&revisions).await {
        tracing::warn!(%fault, "cannot migrate the cluster's data yet; retrying");
        tokio::time::sleep(RETRY_DELAY).await;
    }
    pending().await
}

async fn migrate_if_due(revisions: &RevisionStore) -> Result<(), Fault> {
    let member = &revisions.member;
    if !member.consensus.is_migration_due().await? {
        return Ok(());
    }
    let state = member.with_state(ClusterState::clone);
    let format = state.format();
    let migration = prepare(revisions, state).await?;
    member
        .propose_as_control_plane(Command::Migrate { migration })
        .await?;
    tracing::info!(%format, "migrated the cluster's data from a former format");
    Ok(())
}

async fn prepare(
    revisions: &RevisionStore,
    mut state: ClusterState,
) -> Result<FormatMigration, Fault> {
    let mut migration = FormatMigration::default();
    let mut values = KnownValues::default();
    for (name, group) in &state.groups {
        let mut former: Option<(&ConfigRevision, ConfigSet)> = None;
        for revision in &group.configs.revisions {
            let before = former.take();
            let Some(set) = load_set(revisions, name, revision).await? else {
                continue;
            };
            values.learn(group, &set);
            if set.edits.is_none()
                && let Some(before) = find_set_before(group, revision, before)
            {
                let copy = store_with_edits(revisions, name, revision, &before, &set).await?;
                let sets = migration.sets.entry(name.clone()).or_default();
                sets.insert(revision.number, copy);
            }
            former = Some((revision, set));
        }
    }

    visit_errors(&mut state, |error| {
        let masked = values.mask(error);
        if masked != *error {
            let digest = Digest::of(error.as_bytes());
            migration.masked_errors.insert(digest, masked);
        }
    });
    Ok(migration)
}

/// `None` if no member has the file any more. That must not keep the cluster from working.
async fn load_set(
    revisions: &RevisionStore,
    group: &GroupName,
    revision: &ConfigRevision,
) -> Result<Option<ConfigSet>, Fault> {
    match load_set_json(&revisions.vault, group, &revision.set).await {
        Ok(json) => Ok(Some(ConfigSet::from_json(&json).map_err(internal_error)?)),
        Err(fault) if fault.code == Code::ARTIFACT_NOT_FOUND => Ok(None),
        Err(fault) => Err(fault),
    }
}

/// The set that `revision` has changed, if it is still kept. `former` is the kept one before it.
fn find_set_before(
    group: &Group,
    revision: &ConfigRevision,
    former: Option<(&ConfigRevision, ConfigSet)>,
) -> Option<ConfigSet> {
    if revision.number == 1 {
        return Some(ConfigSet::default());
    }
    let (former, mut set) = former.filter(|(former, _)| former.number + 1 == revision.number)?;
    // A plugin that was removed and installed again in between had lost its configurations.
    set.forget(|entry| {
        is_outdated(group, &entry.name, former.at) && !is_outdated(group, &entry.name, revision.at)
    });
    Some(set)
}

/// Stores a copy of the set `after` that lists the edits since `before`.
async fn store_with_edits(
    revisions: &RevisionStore,
    group: &GroupName,
    revision: &ConfigRevision,
    before: &ConfigSet,
    after: &ConfigSet,
) -> Result<Digest, Fault> {
    let shown = match &revision.edits {
        Some(_) => match revisions.load_edits(group, revision.number).await {
            Err(fault) if fault.code == Code::ARTIFACT_NOT_FOUND => Vec::new(),
            shown => shown?,
        },
        None => Vec::new(),
    };
    let set = ConfigSet {
        edits: Some(derive_edits(before, after, &shown)),
        ..after.clone()
    };
    let json = set.to_json().map_err(internal_error)?;
    store_set_json(&revisions.vault, group, &json).await
}

/// The configured values of all kept revisions.
#[derive(Default)]
struct KnownValues {
    masker: Masker,
    entities: HashSet<String>,
}

impl KnownValues {
    fn learn(&mut self, group: &Group, set: &ConfigSet) {
        for entry in &set.entries {
            let entity = json!({ "name": entry.name, "config": entry.config });
            if self.entities.insert(entity.to_string()) {
                let paths = group.configs.secrets.get(&entry.name);
                let secrets = paths.map_or(Secrets::NONE, Secrets::at);
                self.masker.add_entity(&entity, &secrets);
            }
        }
    }

    /// Masks the message from where it begins to quote Kong or a plugin.
    fn mask(&self, message: &str) -> String {
        let marks = QUOTE_MARKS.iter().filter_map(|mark| message.find(mark));
        let Some(mark) = marks.min() else {
            return message.to_owned();
        };
        // Begin with the whole word. The masker then recognizes `FILE.lua:LINE`, and keeps it.
        let (own_words, quote) = message.split_at(message[..mark].rfind(' ').unwrap_or(0));
        // It masks known secrets, and all configured values of the plugins that are named.
        let is_about = |plugin: &str| message.contains(plugin);
        own_words.to_owned() + &self.masker.mask(&quote.into(), is_about)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_error_loses_the_values_that_it_quotes_and_keeps_the_words_before() {
        let mut values = KnownValues::default();
        let entity = json!({"name": "gate", "config": {"tenant": "shop", "dsn": "db://a:b@c"}});
        values.masker.add_entity(&entity, &Secrets::NONE);

        assert_eq!(
            values.mask("route shop: gate/handler.lua:7: no db://a:b@c for shop"),
            "route shop: gate/handler.lua:7: no **** for ****"
        );
        let own_words = "gate denies all requests of route shop";
        assert_eq!(values.mask(own_words), own_words);
    }
}
