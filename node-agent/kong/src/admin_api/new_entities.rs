//! Counts the new entities of the kinds that each of Kong's workers keeps in its own memory.

use kctl_protocol::spec::Failure;
use kctl_protocol::time::Timestamp;

use super::{AdminApi, workspace_path};

impl AdminApi {
    /// How many plugin configurations and routes were created since `since`.
    ///
    /// # Errors
    /// As [`Self::root`].
    pub async fn count_new_entities(&self, since: Timestamp) -> Result<u64, Failure> {
        let since_seconds = since.0 / 1000;
        let mut count = 0;
        for workspace in self.workspaces().await? {
            for kind in ["plugins", "routes"] {
                let path = format!("{}/{kind}", workspace_path(&workspace));
                self.for_each_row(&path, |_, row| {
                    if row["created_at"].as_u64() >= Some(since_seconds) {
                        count += 1;
                    }
                })
                .await?;
            }
        }
        Ok(count)
    }
}
