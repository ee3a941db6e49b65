//! Accepts the denials that are a problem in a group.

use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1;
use kctl_state::state::command::Command;
use kctl_state::state::rejections::unknown_group;

use super::parse_allowed_group;
use crate::api::{Api, request};

impl Api {
    /// It is no error if there are none, so that a retry succeeds.
    pub(super) async fn accept_denials(
        &self,
        request: &v1::AcceptConfigsRequest,
    ) -> Result<v1::AcceptConfigsResponse, Fault> {
        let group = parse_allowed_group(&request.group)?;
        let reason = request::parse_reason(&request.reason)?;
        let accepted = self
            .publisher
            .view(|sources| sources.group(&group))
            .ok_or_else(|| unknown_group(&group))?
            .denials;
        if !accepted.is_empty() {
            let command = Command::AcceptDenials {
                group,
                revisions: accepted.iter().map(|denials| denials.revision).collect(),
                reason,
            };
            self.propose_or_dry_run(vec![command], request.dry_run, |_| ())
                .await?;
        }
        Ok(v1::AcceptConfigsResponse { accepted })
    }
}
