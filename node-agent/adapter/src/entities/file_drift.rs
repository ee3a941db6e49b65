//! Finds out what a Kong without a database would lose by loading its declarative file.
//!
//! `POST /config` and a reload both replace the whole configuration. So entities that others posted
//! would vanish, and edits of the file that its owner has not loaded would take effect.

use std::collections::BTreeSet;

use kctl_kong::admin_api::AdminApi;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::entities::declarative_plugins::invalid;
use kctl_kong_config::declarative::{self, Difference, DifferenceKind, Edit, Entities};
use kctl_protocol::attention::MAX_NAMED;
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Failure;
use kctl_reconcile::wanted::WantedPlugins;
use md5::{Digest as _, Md5};

use super::listings::time_to_load;
use super::rewrites::Rewrites;
use crate::Kong;

const LOAD_THE_FILE: &str =
    "add to it what was posted to /config, or load it yourself with `kong reload`";
/// The running release would reject the file.
const SPLIT_THE_EDIT: &str =
    "add to it what was posted to /config, and make other edits after the change of release";

impl Kong {
    /// Checks that the reload to `wanted` neither drops nor changes an entity, except those of
    /// removed plugins. It may load what Kong could not load so far: configurations of a new plugin,
    /// and values that only a new release accepts. Returns the latter.
    ///
    /// # Errors
    /// `DECLARATIVE_CONFIG_DIFFERS`.
    pub(crate) async fn check_reload_keeps_entities(
        &self,
        prepared: &KongEnv,
        wanted: &WantedPlugins,
    ) -> Result<Rewrites, Failure> {
        // Without a readable declarative configuration, or without an Admin API, there is nothing
        // to compare.
        let Ok(Some(declared)) = self.read_declared_plugins(prepared) else {
            return Ok(Rewrites::new());
        };
        let Some(api) = self.node.admin_api(prepared) else {
            return Ok(Rewrites::new());
        };
        // If Kong is down or its Admin API fails, its entities cannot be compared. Allow the reload
        // then, because it may be what repairs Kong.
        if self.node.running_processes().is_err() {
            return Ok(Rewrites::new());
        }
        let Ok(is_file_loaded) = has_loaded(&api, &declared.text).await else {
            return Ok(Rewrites::new());
        };
        if is_file_loaded {
            return Ok(Rewrites::new());
        }

        let api = api.with_extra_time(time_to_load(declared.text.len() as u64));
        let mut losses = find_differences(&api, &declared.place, &declared.text).await?;
        let rewrites = if losses.iter().any(|difference| difference.plugin.is_some()) {
            self.find_rejected_rewrites(prepared, wanted, &api).await?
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
}

fn is_rewrite(difference: &Difference, rewrites: &Rewrites) -> bool {
    rewrites
        .values()
        .flatten()
        .any(|rewrite| rewrite.explains(difference))
}

/// Whether loading the file would drop or change an entity that is not of a `removed` plugin.
fn is_unintended_loss(difference: &Difference, removed: &BTreeSet<PluginName>) -> bool {
    let plugin = difference.plugin.as_deref();
    if removed.iter().any(|name| Some(name.as_str()) == plugin) {
        return false;
    }
    matches!(
        difference.kind,
        DifferenceKind::OnlyRunning | DifferenceKind::Changed(_)
    )
}

/// Checks that loading `edited`, which `edit` made of `former`, changes only what `edit` names.
/// `place` names the file in messages.
///
/// # Errors
/// `DECLARATIVE_CONFIG_DIFFERS`.
pub(super) async fn check_only_edit_takes_effect(
    edit: &Edit,
    api: &AdminApi,
    place: &str,
    former: &str,
    edited: &str,
) -> Result<(), Failure> {
    if has_loaded(api, former).await? {
        return Ok(());
    }
    let differences = find_differences(api, place, edited).await?;
    let mut side_effects = edit.drop_planned_differences(differences.clone());
    if !edit.overwrites_file && edited != former {
        // The edit was planned for what Kong runs. So it must not replace a row that the file's owner
        // has changed and not loaded yet.
        let mut unloaded = find_differences(api, place, former).await?;
        unloaded.retain(|former| {
            let is_same_row = |other: &Difference| other.id == former.id;
            differences.iter().any(is_same_row) && !side_effects.iter().any(is_same_row)
        });
        side_effects.append(&mut unloaded);
    }
    ensure_no_differences(place, &side_effects, LOAD_THE_FILE)
}

/// Whether Kong has loaded exactly this text.
pub(super) async fn has_loaded(api: &AdminApi, text: &str) -> Result<bool, Failure> {
    Ok(api.configuration_hash().await? == Some(hash_like_kong(text)))
}

pub(super) fn hash_like_kong(text: &str) -> String {
    hex::encode(Md5::digest(text))
}

async fn find_differences(
    api: &AdminApi,
    place: &str,
    text: &str,
) -> Result<Vec<Difference>, Failure> {
    let file = declarative::read(text).map_err(|reason| invalid(place, reason))?;
    let running = api.export_config().await?;
    let file = Entities::new(&file);
    let running = Entities::new(&running);
    Ok(declarative::find_differences(
        &file,
        &running,
        &api.schemas_of(&running).await?,
    ))
}

fn ensure_no_differences(
    place: &str,
    differences: &[Difference],
    advice: &str,
) -> Result<(), Failure> {
    if differences.is_empty() {
        return Ok(());
    }

    let mut descriptions: Vec<String> = differences
        .iter()
        .take(MAX_NAMED)
        .map(ToString::to_string)
        .collect();
    if differences.len() > MAX_NAMED {
        descriptions.push(format!("and {} more", differences.len() - MAX_NAMED));
    }
    let message = format!(
        "Kong runs another configuration than {place} ({}), so kctl does not load it; {advice}",
        descriptions.join("; ")
    );
    Err(Failure::new(Code::DECLARATIVE_CONFIG_DIFFERS, message))
}
