//! The leader's task that undoes a change whose plugin has begun to fail every request of a route.

use std::sync::Arc;
use std::time::Duration;

use kctl_admission::change::{ChangePlan, list_due_undos, plan_undo};
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1;
use kctl_state::state::CONTROL_PLANE;

use super::ChangeApi;
use crate::access::{Caller, Privilege};

const TICK: Duration = Duration::from_secs(1);
/// A rejected undo may have cost an agent a comparison of all configurations.
const RETRY_DELAY: Duration = Duration::from_secs(10);

impl ChangeApi {
    /// Runs until it is dropped; idle while this member does not lead.
    pub async fn undo_breakdowns(self: Arc<Self>) {
        let mut leadership = self.member.consensus.watch_leadership();
        while leadership.wait_for(|own| own.is_leader).await.is_ok() {
            let mut pause = TICK;
            for request in self.member.view(list_due_undos) {
                let caller = Caller {
                    name: CONTROL_PLANE.into(),
                    privilege: Privilege::All,
                };
                if let Err(fault) = caller.scope(self.begin_own_undo(&request)).await {
                    tracing::warn!(request.group, change = request.id, %fault, "cannot undo a harmful change");
                    pause = RETRY_DELAY;
                }
            }
            tokio::time::sleep(pause).await;
        }
    }

    async fn begin_own_undo(&self, request: &v1::UndoChangeRequest) -> Result<(), Fault> {
        self.member.confirm_leadership().await?;
        let plan = ChangePlan {
            // Only a person may agree to the loss of another tool's configurations.
            spares_foreign_configs: true,
            ..self.member.view(|sources| plan_undo(sources, request))?
        };
        let dry_run = false;
        self.begin_change(plan, dry_run).await.map(drop)
    }
}
