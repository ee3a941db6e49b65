//! Creates the clients for the Admin API and the Status API of the node's Kong.
//!
//! Their addresses come from the settings that `kong prepare` has rendered.

use kctl_kong::admin_api::AdminApi;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use super::KongNode;

impl KongNode {
    pub fn admin_api(&self, prepared: &KongEnv) -> Option<AdminApi> {
        AdminApi::admin(prepared, &self.config.credentials, self.limits.http)
            .map(|api| api.recording_in(&self.database_outage))
    }

    pub fn status_api(&self, prepared: &KongEnv) -> Option<AdminApi> {
        AdminApi::status(prepared, &self.config.credentials, self.limits.http)
            .map(|api| api.recording_in(&self.database_outage))
    }

    pub fn admin_or_status_api(&self, prepared: &KongEnv) -> Option<AdminApi> {
        self.admin_api(prepared)
            .or_else(|| self.status_api(prepared))
    }

    pub fn status_or_admin_api(&self, prepared: &KongEnv) -> Option<AdminApi> {
        self.status_api(prepared)
            .or_else(|| self.admin_api(prepared))
    }

    /// Checks that TLS works with each API that Kong has. The proof of a reload asks both.
    pub async fn check_certificates(&self, prepared: &KongEnv) -> Result<(), Failure> {
        let apis = [self.admin_api(prepared), self.status_api(prepared)];
        for api in apis.into_iter().flatten() {
            api.check_certificates().await?;
        }
        Ok(())
    }

    /// The Admin API, or an error where there is none.
    pub fn entities_api(&self) -> Result<AdminApi, Failure> {
        let prepared = self.read_prepared_cached()?;
        self.admin_api(&prepared).ok_or_else(|| {
            let message = "this node has no Admin API that the agent can use (admin_listen)";
            Failure::new(Code::NO_ADMIN_API, message)
        })
    }
}
