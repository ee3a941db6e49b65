//! Finds out what a Kong without a database would lose by loading its declarative file.
//!
//! `POST /config` and a reload both replace the whole configuration. So entities that others posted
//! would vanish, and edits of the file that its owner has not loaded would take effect.

use std::collections::BTreeSet;

use kctl_kong::admin_api::AdminApi;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::entities::declarative_file::DeclarativeFile;
use kctl_kong::entities::declarative_plugins::invalid;
use kctl_kong_config::declarative::{
    self, DeclarativeEdit, DeclaredEntities, DifferenceKind, FileDifference, Schemas,
};
use kctl_protocol::attention::MAX_NAMED;
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Failure;
use kctl_reconcile::wanted::WantedPlugins;

use super::declared::{api_with_load_timeout, has_loaded, read_declared_plugins, time_to_load};
use super::rewrites::{Rewrites, find_rejected_rewrites};
use crate::node::KongNode;

/// The usual advice in the error.
const LOAD_THE_FILE: &str =
    "add to it what was posted to /config, or load it yourself with `kong reload`";
/// The advice if the user cannot load the file, because the running release would reject it.
const SPLIT_THE_EDIT: &str =
    "add to it what was posted to /config, and make other edits after the change of release";

/// Checks that the reload to `wanted` neither drops nor changes an entity, except those of
/// removed plugins. The reload may add entities.
///
/// The user may also have edited plugin configurations in the file for the new release. If the
/// running release rejects such edits, only this reload can load them. So the check allows them,
/// and returns them as [`Rewrites`].
///
/// # Errors
/// `DECLARATIVE_CONFIG_DIFFERS`.
pub(crate) async fn check_reload_keeps_entities(
    node: &KongNode,
    prepared: &KongEnv,
    wanted: &WantedPlugins,
) -> Result<Rewrites, Failure> {
    // Without a readable declarative configuration, or without an Admin API, there is nothing
    // to compare.
    let Ok(Some(declared)) = read_declared_plugins(node, prepared) else {
        return Ok(Rewrites::new());
    };
    let Some(api) = node.admin_api(prepared) else {
        return Ok(Rewrites::new());
    };
    // If Kong is down or its Admin API fails, its entities cannot be compared. Allow the reload
    // then, because it may be what repairs Kong.
    let is_running = node.running_processes().is_ok();
    let runs_other_text = is_running && has_loaded(&api, &declared.text).await == Ok(false);
    if !runs_other_text {
        return Ok(Rewrites::new());
    }

    let api = api.with_extra_time(time_to_load(declared.text.len() as u64));
    let mut losses = find_differences(&api, &declared.place, &declared.text).await?;
    let has_plugin_differences = losses.iter().any(|difference| difference.plugin.is_some());
    let rewrites = if has_plugin_differences {
        find_rejected_rewrites(node, prepared, wanted, &api).await?
    } else {
        Rewrites::new()
    };
    losses.retain(|difference| {
        is_unintended_loss(difference, &wanted.unlisted) && !is_rewrite(difference, &rewrites)
    });
    let advice = if rewrites.is_empty() {
        LOAD_THE_FILE
    } else {
        SPLIT_THE_EDIT
    };
    ensure_no_differences(&declared.place, &losses, advice)?;
    Ok(rewrites)
}

fn is_rewrite(difference: &FileDifference, rewrites: &Rewrites) -> bool {
    rewrites
        .values()
        .flatten()
        .any(|rewrite| rewrite.explains(difference))
}

/// Whether loading the file would drop or change an entity that is not of a `removed` plugin.
fn is_unintended_loss(difference: &FileDifference, removed: &BTreeSet<PluginName>) -> bool {
    let plugin = difference.plugin.as_deref();
    if removed.iter().any(|name| Some(name.as_str()) == plugin) {
        return false;
    }
    matches!(
        difference.kind,
        DifferenceKind::OnlyRunning | DifferenceKind::Changed(_)
    )
}

/// Checks that loading `edited_text`, the result of applying `edit` to `file`, changes only what
/// `edit` names.
///
/// # Errors
/// `DECLARATIVE_CONFIG_DIFFERS`.
pub(super) async fn check_only_edit_takes_effect(
    node: &KongNode,
    file: &DeclarativeFile,
    edit: &DeclarativeEdit,
    edited_text: &str,
) -> Result<(), Failure> {
    let api = &api_with_load_timeout(node)?;
    let place = &file.place();
    // If Kong runs the unedited file, the edit is the only difference.
    if has_loaded(api, &file.text).await? {
        return Ok(());
    }
    let all_effects = find_differences(api, place, edited_text).await?;
    let mut side_effects = edit.drop_planned_differences(all_effects.clone());
    let changes_text = edited_text != file.text;
    if changes_text && !edit.overwrites_file {
        // The edit was planned for what Kong runs. So it must not replace a row that the file's
        // owner has changed and not loaded yet.
        let is_changed_by_kctl = |row: &FileDifference| {
            let is_same_row = |other: &FileDifference| other.id == row.id;
            all_effects.iter().any(is_same_row) && !side_effects.iter().any(is_same_row)
        };
        let mut owners_changes = find_differences(api, place, &file.text).await?;
        owners_changes.retain(is_changed_by_kctl);
        side_effects.append(&mut owners_changes);
    }
    ensure_no_differences(place, &side_effects, LOAD_THE_FILE)
}

/// Compares the entities in `text` with those that Kong runs. `place` names the text in errors.
async fn find_differences(
    api: &AdminApi,
    place: &str,
    text: &str,
) -> Result<Vec<FileDifference>, Failure> {
    compare_with_kong(api, place, text, declarative::find_differences).await
}

/// Calls `compare` with the entities in `text`, with those that Kong runs, and with their schemas.
pub(super) async fn compare_with_kong<T>(
    api: &AdminApi,
    place: &str,
    text: &str,
    compare: impl FnOnce(&DeclaredEntities, &DeclaredEntities, &Schemas) -> T,
) -> Result<T, Failure> {
    let file = declarative::read(text).map_err(|reason| invalid(place, reason))?;
    let running = api.export_config().await?;
    let running = DeclaredEntities::new(&running);
    let schemas = api.schemas_of(&running).await?;
    Ok(compare(&DeclaredEntities::new(&file), &running, &schemas))
}

fn ensure_no_differences(
    place: &str,
    differences: &[FileDifference],
    advice: &str,
) -> Result<(), Failure> {
    if differences.is_empty() {
        return Ok(());
    }
    let message = format!(
        "Kong runs another configuration than {place} ({}), so kctl does not load it; {advice}",
        list_first(differences.iter())
    );
    Err(Failure::new(Code::DECLARATIVE_CONFIG_DIFFERS, message))
}

/// Lists the first few items for a message, and counts the others.
pub(super) fn list_first(items: impl ExactSizeIterator<Item = impl ToString>) -> String {
    let other_count = items.len().saturating_sub(MAX_NAMED);
    let mut texts = Vec::from_iter(items.take(MAX_NAMED).map(|item| item.to_string()));
    if other_count > 0 {
        texts.push(format!("and {other_count} more"));
    }
    texts.join("; ")
}
