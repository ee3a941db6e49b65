//! Finds the configurations whose `ordering` names a plugin.

use kctl_kong_config::ordering::{Dependent, depends_on};
use kctl_protocol::spec::Failure;

use super::{AdminApi, workspace_path};

impl AdminApi {
    /// Describes each of them by its plugin and its path in the Admin API.
    ///
    /// # Errors
    /// As [`Self::entities`].
    pub async fn find_orderings(&self, plugin: &str) -> Result<Vec<Dependent>, Failure> {
        let mut found = Vec::new();
        self.for_each_entity(|workspace, id, row| {
            if depends_on(row, plugin) {
                let name = row["name"].as_str().unwrap_or_default();
                found.push(Dependent {
                    plugin: name.to_owned(),
                    description: format!("{name} ({}/plugins/{id})", workspace_path(workspace)),
                });
            }
        })
        .await?;
        Ok(found)
    }

    /// Whether Kong's first plugin entity has the field, even as null.
    ///
    /// # Errors
    /// As [`Self::root`].
    pub async fn shows_ordering(&self) -> Result<bool, Failure> {
        let page = self.get_json("/plugins?size=1").await?;
        Ok(page["data"][0].get("ordering").is_some())
    }
}
