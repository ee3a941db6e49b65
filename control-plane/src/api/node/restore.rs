//! The last part of `kctl node approve`: a restored cluster takes over the releases that the
//! approved nodes run. Each call does what is left, so a repetition finishes an interrupted one.

use std::time::Duration;

use kctl_admission::restore::{Takeover, find_report, plan_takeovers};
use kctl_protocol::fault::Fault;
use kctl_protocol::name::NodeId;
use kctl_protocol::proto::v1;
use kctl_protocol::runtime::Poller;
use kctl_state::state::Command;
use kctl_state::state::operation::OperationKind;
use kctl_views::ViewSources;

use super::collect::fetch_release;
use crate::access::ensure_group_allowed;
use crate::api::LocalMember;

/// A rejected agent tries again every few seconds.
const REPORTS_TIMEOUT: Duration = Duration::from_secs(30);
const REPORTS_POLL: Duration = Duration::from_millis(100);

/// `moving` are the nodes that this request has approved to leave their former cluster.
pub(super) async fn follow_nodes(
    member: &LocalMember,
    moving: &[NodeId],
    response: &mut v1::ApproveResponse,
) {
    let have_reported = |sources: ViewSources<'_>| {
        moving
            .iter()
            .all(|node| find_report(sources, node).is_some())
    };
    let poller = Poller::every(REPORTS_POLL).for_at_most(REPORTS_TIMEOUT);
    if !poller.until(|| member.view(have_reported)).await {
        let warning = "not all nodes have reported their plugins; when they have: kctl node approve --all-nodes";
        response.warnings.push(warning.into());
    }

    let request_id = uuid::Uuid::now_v7().to_string();
    let mut plans = member.view(|sources| plan_takeovers(sources, &request_id));
    plans.retain(|(group, ..)| ensure_group_allowed(group).is_ok());
    for (group, plugin, plan) in plans {
        match async { take_over(member, plan?).await }.await {
            Ok(outcome) => response
                .followed
                .push(format!("group {group} has {outcome}, like its nodes")),
            Err(Fault { message, hint, .. }) => response.warnings.push(format!(
                "new nodes of group {group} get {plugin} as in the backup: {message}; {hint}"
            )),
        }
    }
}

/// Returns what the group has afterwards, for people.
async fn take_over(member: &LocalMember, takeover: Takeover) -> Result<String, Fault> {
    let Takeover { operation, source } = takeover;
    let plugin = &operation.plugin;
    let version = fetch_release(member, &source, plugin, operation.release).await?;
    let outcome = match operation.kind {
        OperationKind::Remove => format!("no {plugin}"),
        _ => format!("{plugin} {version}"),
    };
    member
        .propose(Command::StartOperation { operation })
        .await?;
    Ok(outcome)
}
