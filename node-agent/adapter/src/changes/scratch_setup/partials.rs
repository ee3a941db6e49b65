//! Gives the preflight's copies of configurations the values of their [`Partials`]. Kong's validator
//! looks a link up, and would not find it in a scratch Kong.

use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::entities::config_cache;
use kctl_kong::scratch::preflight::ExistingConfigs;
use kctl_rehearsal::entities::{Kind, Partials};
use kctl_shared::spec::{Entity, Failure};
use serde_json::Value;

use crate::Kong;

const LINKS: &str = "partials";

impl Kong {
    pub(super) async fn merge_partials(
        &self,
        prepared: &KongEnv,
        entities: &mut [Entity],
    ) -> Result<(), Failure> {
        let mut partials = Partials::default();
        if let Some(api) = self.admin_api(prepared) {
            if !entities.iter().any(may_have_links) {
                return Ok(());
            }
            for workspace in api.open_workspaces().await? {
                partials.read(&workspace).await;
            }
        } else {
            let kinds = [Kind::Partials, Kind::PartialLinks];
            let Some(workspaces) = config_cache::read_workspaces(self.prefix(), prepared, &kinds)
            else {
                return Ok(());
            };
            for workspace in &workspaces {
                partials.read(workspace).await;
            }
        }
        for entity in entities {
            let mut row = serde_json::from_str(&entity.body).unwrap_or_default();
            partials.merge_into(&mut row);
            entity.body = row.to_string();
        }
        Ok(())
    }
}

/// Removes the links that could not be merged, and exempts their blocks from the check. Returns
/// whether there were any.
pub(super) fn skip_unmerged(configs: &mut ExistingConfigs) -> bool {
    let mut has_skipped = false;
    for entity in configs
        .entities
        .iter_mut()
        .filter(|entity| may_have_links(entity))
    {
        let mut row: Value = serde_json::from_str(&entity.body).unwrap_or_default();
        let Some(Value::Array(links)) = row.as_object_mut().and_then(|row| row.remove(LINKS))
        else {
            continue;
        };
        for link in &links {
            let block = link["path"].as_str().unwrap_or("config");
            let hidden = configs.hidden.entry(entity.id.clone()).or_default();
            hidden.insert(block.trim_end_matches("[]").to_owned());
            has_skipped = true;
        }
        entity.body = row.to_string();
    }
    has_skipped
}

fn may_have_links(entity: &Entity) -> bool {
    entity.body.contains(LINKS)
}
