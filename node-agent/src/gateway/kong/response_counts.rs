//! Reads from Kong's own counters how many requests it answered.

use kctl_shared::response_counts::ResponseCounts;

use super::Kong;

impl Kong {
    /// `None` when Kong does not count requests or does not show the counters.
    pub(super) async fn counted(&self) -> Option<ResponseCounts> {
        let armed = self.armed().ok()?;
        // Without the plugin, Kong does not have the path.
        armed.plugins().ok()?.iter().find(|name| *name == "prometheus" || *name == "bundled")?;
        let apis = [self.status_api(&armed), self.admin(&armed)];
        for api in apis.into_iter().flatten() {
            if let Ok(counted) = api.answers().await {
                return counted;
            }
        }
        None
    }
}
