//! Writes kctl's plugin configurations into the declarative file of a Kong without a database.
//!
//! Loading that file replaces Kong's whole configuration. So every write takes four steps:
//!
//! 1. Check that loading the new text changes only the edited entries.
//! 2. Post the new text to Kong.
//! 3. Save the file, if Kong has accepted the text.
//! 4. Wait until Kong's workers have rebuilt their router and plugins from it.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use kctl_kong::entities::declarative_file::DeclarativeFile;
use kctl_kong::entities::declarative_plugins::invalid;
use kctl_kong_config::declarative::{DeclarativeEdit, DeclarativeError};
use kctl_kong_config::secret::{KongText, Secrets};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use parking_lot::Mutex;

use super::declared::{require_declarative_file, time_to_load};
use super::file_drift::check_only_edit_takes_effect;
use super::{Listings, file_records, rebuild};
use crate::node::KongNode;

/// Shared by the task that writes configurations and by the previews of changes.
#[derive(Debug, Default)]
pub(crate) struct FileWriter {
    /// One change applies the same edit three times: to check it, to make it, and to verify it.
    /// Without this cache, each would parse the whole file.
    last_edit: Mutex<Option<AppliedEdit>>,
    /// Step 4 is done for the last post. It starts as false, because a previous agent may have
    /// crashed during that step.
    is_rebuild_over: AtomicBool,
}

#[derive(Debug)]
struct AppliedEdit {
    edit: DeclarativeEdit,
    former: String,
    edited: String,
}

impl FileWriter {
    /// Takes only step 1, and changes nothing.
    pub(super) async fn check(
        &self,
        node: &KongNode,
        edit: &DeclarativeEdit,
    ) -> Result<(), Failure> {
        let file = open_file(node)?;
        let edited = self.apply(node, edit, &file.text);
        check_edited(node, &file, edit, edited).await.map(drop)
    }

    /// Returns the entries of `edit` that Kong rejects, by id. If there are any, the file stays as
    /// it was.
    ///
    /// `kong_differs` says that Kong runs other values than `edit` has. Then even an unchanged text
    /// must be loaded.
    pub(super) async fn write(
        &self,
        node: &KongNode,
        listings: &Listings,
        edit: &DeclarativeEdit,
        kong_differs: bool,
    ) -> Result<BTreeMap<String, Failure>, Failure> {
        // Kong's workers learn of a post by an event, which they could miss just after a reload.
        rebuild::wait_for_event_broker(node).await;
        // Record on disk which entries of the file are kctl's, because it changes no others.
        file_records::record_entries(node, edit)?;

        let file = open_file(node)?;
        let edited = self.apply(node, edit, &file.text);
        if edited.as_ref() == Ok(&file.text) && !kong_differs {
            // An earlier attempt may have ended between the load and the wait.
            self.finish_rebuild(node, &file.text).await;
            return Ok(BTreeMap::new());
        }
        let text = check_edited(node, &file, edit, edited).await?;
        // Write the text to a temporary file. `commit` below puts it in place.
        let staged = if text == file.text {
            None
        } else {
            Some(file.stage(&text)?)
        };

        // Kong comes first, so that the file never has a text that Kong cannot start with.
        let api = node.entities_api()?;
        let api = api.with_extra_time(time_to_load(text.len() as u64));
        self.is_rebuild_over.store(false, Ordering::Relaxed);
        let loaded = api.load_declarative(&text).await;
        let rejections = loaded.map_err(|failure| match failure.code {
            Code::DECLARATIVE_CONFIG_INVALID => invalid(file.place(), failure.message),
            _ => failure,
        })?;
        if !rejections.is_empty() {
            return explain_rejections(&file, edit, rejections);
        }
        // Keep the cached answer to `GET /`, which lists the plugins in use, up to date.
        listings.update_cache_after_edit(edit, &file.text, &text);
        if let Some(staged) = staged {
            staged.commit()?;
        }
        self.finish_rebuild(node, &text).await;
        Ok(BTreeMap::new())
    }

    /// Returns `text` with `edit` applied. Neither Kong nor the file changes.
    fn apply(
        &self,
        node: &KongNode,
        edit: &DeclarativeEdit,
        text: &str,
    ) -> Result<String, DeclarativeError> {
        // Use the schemas of the running releases, which may have changed since `edit` was planned.
        let mut edit = edit.clone();
        let schemas = node.schemas().of(&node.running_plugins());
        edit.schemas.extend(schemas);

        // Reuse the last result. An edit is idempotent, so it also holds for the edited text.
        let mut last_edit = self.last_edit.lock();
        if let Some(last) = &*last_edit
            && last.edit == edit
            && (text == last.former || text == last.edited)
        {
            return Ok(last.edited.clone());
        }
        let edited = edit.apply(text)?;
        *last_edit = Some(AppliedEdit {
            edit,
            former: text.to_owned(),
            edited: edited.clone(),
        });
        Ok(edited)
    }

    /// Takes step 4, unless it is done already.
    async fn finish_rebuild(&self, node: &KongNode, text: &str) {
        if !self.is_rebuild_over.load(Ordering::Relaxed) {
            rebuild::wait_for_rebuild(node, text).await;
            self.is_rebuild_over.store(true, Ordering::Relaxed);
        }
    }
}

fn open_file(node: &KongNode) -> Result<DeclarativeFile, Failure> {
    let path = require_declarative_file(node)?;
    DeclarativeFile::open(path, &node.identity().rights, &node.targets)
}

/// Returns the text that `edit` has made of `file`, if loading it changes only the edited entries.
async fn check_edited(
    node: &KongNode,
    file: &DeclarativeFile,
    edit: &DeclarativeEdit,
    edited: Result<String, DeclarativeError>,
) -> Result<String, Failure> {
    // Compare the file with Kong even if the edit failed. An edit fails if its route is in Kong but
    // not in the file, and then the difference is the more helpful error.
    let text = edited.as_ref().unwrap_or(&file.text);
    check_only_edit_takes_effect(node, file, edit, text).await?;
    edited.map_err(|reason| invalid(file.place(), reason))
}

/// Turns Kong's `rejections` into one failure for each entry of `edit`, by id. Fails as a whole if
/// Kong has rejected an entry that is not in `edit`.
fn explain_rejections(
    file: &DeclarativeFile,
    edit: &DeclarativeEdit,
    rejections: BTreeMap<String, KongText>,
) -> Result<BTreeMap<String, Failure>, Failure> {
    let mut refused = BTreeMap::new();
    for (id, why) in rejections {
        let Some(entry) = edit.put.iter().find(|entry| entry.id.as_ref() == Some(&id)) else {
            let reason = format!(
                "Kong rejects another plugin configuration in it ({id}); \
                 run `kong config parse` on it"
            );
            return Err(invalid(file.place(), reason));
        };
        // The viewers of all groups see the message, so no value may stay in it.
        let why = Secrets::all().scrub(&serde_json::json!({ "config": entry.config }), &why);
        let message = format!("{}: {why}", entry.scope.subject(&entry.name));
        refused.insert(id, Failure::new(Code::CONFIG_REJECTED, message));
    }
    Ok(refused)
}
