//! Finds out what a Kong without a database would lose by loading its declarative file.
//!
//! `POST /config` and a reload both replace the whole configuration. So entities that others posted would vanish, and edits
//! of the file that its owner has not loaded would take effect.

use std::collections::BTreeSet;

use kctl_kong_config::declarative::{self, Difference, DifferenceKind, Edit, Entities};
use kctl_shared::codes::Code;
use kctl_shared::name::PluginName;
use kctl_shared::spec::Failure;
use md5::{Digest as _, Md5};

use crate::gateway::admin_api::AdminApi;
use crate::gateway::conf::kong_env::KongEnv;
use crate::gateway::entities::declarative_plugins::invalid;
use crate::gateway::kong::Kong;

/// Differences that a message names.
const NAMED: usize = 5;

impl Kong {
    /// Checks that a reload neither drops nor changes an entity, except those of `removed` plugins. The file may have
    /// more than Kong, because its owner cannot load a configuration before its plugin is installed.
    ///
    /// # Errors
    /// `DECLARATIVE_CONFIG_DIFFERS`.
    pub(crate) async fn reload_keeps_entities(
        &self,
        prepared: &KongEnv,
        removed: &BTreeSet<PluginName>,
    ) -> Result<(), Failure> {
        let (Ok(Some(declared)), Some(api)) = (self.declared(prepared), self.admin(prepared))
        else {
            return Ok(());
        };
        // Nothing can be posted to an Admin API that is down or broken, and this reload may be what repairs it.
        if self.running().is_err() || runs(&api, &declared.text).await.unwrap_or(true) {
            return Ok(());
        }

        let mut found = differences(&api, &declared.place, &declared.text).await?;
        found.retain(|difference| {
            let is_removed = removed
                .iter()
                .any(|name| Some(name.as_str()) == difference.plugin.as_deref());
            matches!(
                difference.how,
                DifferenceKind::OnlyRunning | DifferenceKind::Changed(_)
            ) && !is_removed
        });
        refuse_any(&declared.place, &found)
    }
}

/// Checks that loading `edited`, which `edit` made of `former`, changes only what `edit` names.
///
/// # Errors
/// `DECLARATIVE_CONFIG_DIFFERS`.
pub(super) async fn load_changes_only(
    edit: &Edit,
    api: &AdminApi,
    place: &str,
    former: &str,
    edited: &str,
) -> Result<(), Failure> {
    if runs(api, former).await? {
        return Ok(());
    }
    refuse_any(
        place,
        &edit.unplanned(differences(api, place, edited).await?),
    )
}

/// Whether Kong has loaded exactly this text.
async fn runs(api: &AdminApi, text: &str) -> Result<bool, Failure> {
    Ok(api.configuration_hash().await? == Some(hex::encode(Md5::digest(text))))
}

async fn differences(api: &AdminApi, place: &str, text: &str) -> Result<Vec<Difference>, Failure> {
    let file = declarative::read(text).map_err(|why| invalid(place, why))?;
    let running = api.exported().await?;
    let file = Entities::new(&file);
    let running = Entities::new(&running);
    Ok(declarative::differences(
        &file,
        &running,
        &api.schemas_of(&running).await?,
    ))
}

fn refuse_any(place: &str, differences: &[Difference]) -> Result<(), Failure> {
    if differences.is_empty() {
        return Ok(());
    }

    let mut named: Vec<String> = differences
        .iter()
        .take(NAMED)
        .map(ToString::to_string)
        .collect();
    if differences.len() > NAMED {
        named.push(format!("and {} more", differences.len() - NAMED));
    }
    let message = format!(
        "Kong runs another configuration than {place} ({}), so kctl does not load it; \
         add to it what was posted to /config, or load it yourself with `kong reload`",
        named.join("; ")
    );
    Err(Failure::new(Code::DECLARATIVE_CONFIG_DIFFERS, message))
}
